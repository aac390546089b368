"""Run a release's tests and manual examples against the package in this checkout.

Any other arguments are passed to pytest, with paths relative to the release's tree. tests/compatibility.toml selects
the slow tests and lists the excused failures. A patch in tests/release_patches may adapt imports and fixtures.

Tests with the ``completeness`` marker are left out, because any addition fails them. A comparison of the names in the
two packages detects the removals that those tests would have found.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from compat import CONFIGURATION
from compat.edits import edited_files, unedited_tests
from compat.patches import PATCHES, PatchError, apply_patch

ROOT = Path(__file__).resolve().parents[1]

CURRENT_DIRECTORIES = ("replikv", "tools")
"""These replace the release's directories. The tools generate parts of the package, so the two must match."""

TIERS = "not long and (not slow or portable or user_facing)"
"""The plugin puts the ``user_facing`` marker on the slow tests that the configuration selects."""


def require_editable_install() -> None:
    """Exit unless a child process imports the current package even if a test replaces its ``PYTHONPATH``."""
    command = [sys.executable, "-I", "-c", "import replikv; print(replikv.__path__[0])"]
    found = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if not found or Path(found).resolve() != ROOT / "replikv":
        sys.exit(f"child processes would import {found or 'no replikv'}; run `pip install -e {ROOT}` first")


def check_out(release: str, tree: Path) -> None:
    """Check out the release, with the history that its upgrade tests read."""
    try:
        subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, tree], check=True)
        subprocess.run(["git", "-C", tree, "switch", "--quiet", "--detach", release], check=True)
    except OSError, subprocess.CalledProcessError:
        sys.exit(f"cannot check out release {release}; this needs Git and the full history (git fetch --unshallow)")


def patch_tests(release: str, tree: Path) -> None:
    """Apply the release's patch, if it has one."""
    name = f"{PATCHES}/{release}.patch"
    if (ROOT / name).exists():
        try:
            apply_patch(tree, ROOT / name)
        except PatchError as error:
            sys.exit(f"{name} {error}\nSee 'Patching released tests' in CONTRIBUTING.md.")


def select_edited(tree: Path) -> Path:
    """Write the quick check's selection for the plugin and return its path. Print the edits that it does not cover."""
    modules = {}
    for name in edited_files(tree, ROOT):
        if name.startswith("tests/") and Path(name).match("test_*.py"):
            modules[name] = unedited_tests(tree / name, ROOT / name)
        elif name not in (CONFIGURATION, "tests/releases.txt") and not name.endswith((".md", ".patch")):
            sys.stderr.write(f"NOTE {name} was edited or removed, and only the full check runs all tests that use it\n")
    selection = tree / ".git/edited-modules.json"  # where the release's tests of its own tree do not see it
    selection.write_text(json.dumps(modules), "utf-8")
    return selection


def replace_package(tree: Path) -> None:
    """Copy the current package, tools and configuration into the release's tree."""
    for name in CURRENT_DIRECTORIES:
        shutil.rmtree(tree / name, ignore_errors=True)
        shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / CONFIGURATION, tree / CONFIGURATION)


def names_in(tree: Path, inventory: str) -> set[str]:
    """Return the public names, log events and metrics of the package in a tree."""
    command = [sys.executable, "-m", inventory]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tree), str(ROOT / "tests")])}
    done = subprocess.run(command, cwd=tree, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"{inventory} cannot list the names in {tree / 'replikv'}; see the error above")
    return set(done.stdout.splitlines())


def compare_names(release_tree: Path) -> list[str]:
    """Return an error for each released name that is gone without an explanation, and for each stale explanation."""
    configuration = tomllib.loads((ROOT / CONFIGURATION).read_text("utf-8"))
    if not (inventory := configuration.get("inventory")):
        return []
    removed = names_in(release_tree, inventory) - names_in(ROOT, inventory)
    retired = {name for name, explanation in configuration.get("retired", {}).items() if explanation}
    return [
        *(f"'{name}' was removed or renamed; restore it" for name in sorted(removed - retired)),
        *(f"'{name}' was not removed since the release; update {CONFIGURATION}" for name in sorted(retired - removed)),
    ]


def parse_arguments(releases: list[str]) -> tuple[argparse.Namespace, list[str]]:
    """Return this program's options, and the arguments for pytest."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", default=releases[-1], metavar="COMMIT", help="default: %(default)s, the latest")
    parser.add_argument(
        "--quick", action="store_true", help="run only the manual, and the tests that were edited or removed since"
    )
    options, arguments = parser.parse_known_args()
    # Patches and excuses are filed under the abbreviated commit.
    options.release = next(filter(options.release.startswith, releases), options.release)
    return options, arguments


def main() -> int:
    """Run the check, and return pytest's exit code, or 1 if only the comparison of names fails."""
    releases = re.findall(r"^\w+", (ROOT / "tests/releases.txt").read_text("utf-8"), re.MULTILINE)
    options, arguments = parse_arguments(releases)
    is_latest = options.release == releases[-1]
    require_editable_install()
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tools.compat.plugin", f"--release={options.release}"]
    command += [f"--checkout={ROOT}", "--continue-on-collection-errors", "-m", TIERS]
    if is_latest and not arguments and not options.quick:
        command.append("--complete")
    with tempfile.TemporaryDirectory(prefix="replikv-") as directory:
        tree = Path(directory).resolve()
        check_out(options.release, tree)
        patch_tests(options.release, tree)
        if options.quick:
            command.append(f"--edited-modules={select_edited(tree)}")
        errors = compare_names(tree) if is_latest else []
        replace_package(tree)
        environment = os.environ | {"PYTHONPATH": str(tree)}
        status = subprocess.run([*command, *arguments], cwd=tree, env=environment, check=False).returncode
    sys.stderr.writelines(f"ERROR {error}\n" for error in errors)
    return status or int(bool(errors))


if __name__ == "__main__":
    sys.exit(main())
