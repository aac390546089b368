"""tools/compatibility.py, run on a miniature project with one release, and the handling of missing releases."""

import os
import re
import shutil
import subprocess
import sysconfig
import venv
from pathlib import Path

import pytest
from support import inventory
from support.releases import ROOT, check_out
from support.tiers import long, slow

pytestmark = [
    pytest.mark.posix("uses the POSIX layout of a virtualenv"),
    pytest.mark.skipif(not shutil.which("git"), reason="Git is not installed"),
]

RELEASED_TESTS = """
import subprocess, sys
import pytest
from replikv import ANSWER

def test_answer():
    assert 1 == ANSWER

@pytest.mark.slow
@pytest.mark.parametrize("flags", ["-c", "-Ic"])
def test_child(flags):
    subprocess.run([sys.executable, flags, "import replikv; assert 1 == replikv.ANSWER"], check=True)

"""
RELEASED_LISTS = """
import pytest, replikv

@pytest.mark.parametrize("case", [1, 2])
def test_list(case):
    assert not hasattr(replikv, "added")

def test_calls_and_list():
    assert not hasattr(replikv, "broken")
    assert not hasattr(replikv, "added")

@pytest.mark.completeness
def test_marked_in_the_release(): 1 / 0
"""
CURRENT_LISTS = """
@pytest.mark.completeness
def test_list(): ...

@pytest.mark.completeness(last_assertion=True)
def test_calls_and_list(): ...
"""
CONFIGURATION = 'inventory = "support.inventory"\nslow = ["tests/test_old.py"]\n[excused.v1]\n'
ANSWER_EXCUSED = '"tests/test_old.py::test_answer".wrong-result = "It is 2."\n'
CHILD_EXCUSED = '"tests/test_old.py::test_child".wrong-result = "It is 2."\n'
MODULE_EXCUSED = '"tests/test_old.py".internals = "ANSWER is private."\n'


def release(project, path="."):
    commit = "-c user.name=Ann -c user.email=ann@example.com commit -qm Release"
    for command in ("init -q", f"add {path}", commit, "tag -f v1"):
        subprocess.run(["git", *command.split()], cwd=project, env={"PATH": os.environ["PATH"]}, check=True)


@pytest.fixture
def project(tmp_path):
    """A repository whose tests exist only in its release, with an editable install."""
    files = {
        "replikv/__init__.py": "ANSWER = 1",
        "replikv/names.py": "print('kept\\nold')",
        "pytest.ini": "[pytest]\nmarkers =\n slow\n long\n completeness",
        "tests/support/inventory.py": "import replikv.names",
        "tests/test_lists.py": RELEASED_LISTS,
        "tests/releases.txt": "v0 0.1\nv1 0.2\n",
        "tests/test_old.py": RELEASED_TESTS,
        "tests/test_other.py": "import pytest\ndef test_other(): pass\n@pytest.mark.slow\ndef test_sweep(): 1 / 0",
        "tools/compatibility.py": (ROOT / "tools/compatibility.py").read_text("utf-8"),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
    shutil.copytree(ROOT / "tools/compat", tmp_path / "tools/compat")
    release(tmp_path)
    (tmp_path / "tests/test_old.py").unlink()
    (tmp_path / "tests/test_lists.py").write_text(CURRENT_LISTS, "utf-8")
    venv.create(tmp_path / ".venv", symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": tmp_path / ".venv"}))
    (packages / "editable.pth").write_text(f"{tmp_path}\n{Path(pytest.__file__).parents[1]}\n", "utf-8")
    return tmp_path


def check(project, *arguments, package="ANSWER = 1", excused="", manual=(), workers=0):
    (project / "replikv/__init__.py").write_text(package, "utf-8")
    (project / "tests/compatibility.toml").write_text(f"manual = {list(manual)}\n{CONFIGURATION}{excused}", "utf-8")
    environment = {
        "PATH": os.environ["PATH"],
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_ADDOPTS": f"-p xdist.plugin -n{workers}" if workers else "",
    }
    command = [project / ".venv/bin/python", project / "tools/compatibility.py", *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def test_a_changed_behaviour_fails_the_released_tests_and_their_child_processes(project):
    status, output = check(project, package="ANSWER = 2")
    assert "3 failed, 2 passed, 4 deselected" in output
    assert 1 == status


@pytest.mark.slow
@pytest.mark.parametrize(("package", "excused"), [("ANSWER = 2", ANSWER_EXCUSED + CHILD_EXCUSED), ("", MODULE_EXCUSED)])
def test_excused_failures_are_accepted(project, package, excused):
    status, output = check(project, package=package, excused=excused, workers=2)
    assert 0 == status, output


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize(
    ("excused", "message"),
    [
        (ANSWER_EXCUSED, "XPASS(strict)"),
        slow(MODULE_EXCUSED, "can be imported"),
        slow('"tests/test_old.py::test_typo".wording = "Reworded."', "test_typo matches no test"),
        slow('"tests/test_old.py::test_answer".flaky = "Sometimes fails."', "one kind of reason"),
        slow('"tests/test_old.py::test_answer".wording = ""', "needs an explanation"),
    ],
    ids=["passes", "imports", "matches-nothing", "unknown-kind", "no-explanation"],
)
def test_a_stale_or_invalid_entry_is_an_error(project, excused, message):
    status, output = check(project, excused=excused)
    assert message in output
    assert 0 != status


@pytest.mark.slow
def test_a_selection_ignores_the_entries_of_other_tests(project):
    status, output = check(project, "tests/test_other.py", excused=ANSWER_EXCUSED)
    assert 0 == status, output


@pytest.mark.portable
def test_an_addition_needs_no_excuse(project):
    (project / "replikv/names.py").write_text("print('kept\\nold\\nnew')", "utf-8")
    status, output = check(project, package="ANSWER = added = 1")
    assert 0 == status, output


@pytest.mark.slow
def test_the_assertions_before_a_completeness_check_still_count(project):
    status, output = check(project, package="ANSWER = broken = 1")
    assert "FAILED tests/test_lists.py::test_calls_and_list" in output
    assert 1 == status


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize(
    ("retired", "errors"),
    [("", ["old"]), slow('old = "Never logged."', []), long('old = ""\nkept = "Never logged."', ["old", "kept"])],
    ids=["unexplained", "retired", "invalid-entries"],
)
def test_a_removed_name_is_an_error_unless_it_is_retired(project, retired, errors):
    (project / "replikv/names.py").write_text("print('kept\\nrenamed')", "utf-8")
    status, output = check(project, excused=f"[retired]\n{retired}")
    assert errors == re.findall(r"ERROR '(\w+)'", output)
    assert bool(errors) == status


def test_the_quick_check_catches_a_test_that_was_edited_to_match(project):
    (project / "tests/test_old.py").write_text(RELEASED_TESTS.replace("1 == ANSWER", "2 == ANSWER"), "utf-8")
    status, output = check(project, "--quick", package="ANSWER = 2")
    assert ["tests/test_old.py::test_answer"] == re.findall(r"FAILED (\S+)", output)
    assert 1 == status


@pytest.mark.slow
def test_the_quick_check_runs_removed_tests_and_reports_removed_names_and_edited_fixtures(project):
    (project / "replikv/names.py").write_text("print('kept')", "utf-8")
    (project / "tests/support/inventory.py").write_text("import replikv.names  # edited", "utf-8")
    status, output = check(project, "--quick", "-rp")
    assert {"test_answer", "test_child", "test_calls_and_list"} == set(re.findall(r"PASSED \S+?::(\w+)", output))
    assert "ERROR 'old'" in output
    assert "NOTE tests/support/inventory.py was edited" in output
    assert 1 == status


@pytest.mark.slow
def test_the_quick_check_runs_the_unedited_tests_of_the_manual(project):
    status, output = check(project, "--quick", manual=["tests/test_other.py"])
    assert ["tests/test_other.py::test_sweep"] == re.findall(r"FAILED (\S+)", output)
    assert 1 == status


@pytest.mark.slow
def test_portable_tests_are_part_of_the_full_check(project):
    source = "import pytest\n@pytest.mark.slow\n@pytest.mark.portable\ndef test_moved(): 1 / 0"
    (project / "tests/test_other.py").write_text(source, "utf-8")
    release(project, "tests/test_other.py")
    status, output = check(project)
    assert ["tests/test_other.py::test_moved"] == re.findall(r"FAILED (\S+)", output)
    assert 1 == status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "expected", "message"),
    [("from replikv.moved import X", 0, "1 passed"), ("X = 1", 1, "neither an import nor a fixture")],
    ids=["import", "constant"],
)
def test_the_releases_patch_is_checked_and_applied(project, line, expected, message):
    old, test = "from replikv.private import X", "def test_private(): assert X"
    (project / "tests/test_other.py").write_text(f"{old}\n{test}\n", "utf-8")
    release(project, "tests/test_other.py")
    (project / "replikv/moved.py").write_text("X = 1", "utf-8")
    patch = f"--- a/tests/test_other.py\n+++ b/tests/test_other.py\n@@ -1,2 +1,2 @@\n-{old}\n+{line}\n {test}\n"
    (project / "tests/release_patches").mkdir()
    (project / "tests/release_patches/v1.patch").write_text(patch, "utf-8")
    status, output = check(project, "tests/test_other.py")
    assert message in output
    assert expected == status


@pytest.mark.slow
def test_the_inventory_has_every_kind_of_name():
    assert {
        "replikv.aio.recipes.Lock",
        "replikv.blocking.Store.__setitem__",
        "replikv.Store.watch(since=)",
        "logger backup",
        "info event snapshot sent",
        "gauge metric replikv_ready",
    } <= {*inventory.public_names(), *inventory.monitoring_names()}


def test_an_environment_with_a_different_checkout_is_refused(project, tmp_path_factory):
    status, output = check(shutil.copytree(project, tmp_path_factory.mktemp("other") / "copy", symlinks=True))
    assert f"child processes would import {project / 'replikv'}" in output
    assert 1 == status


def test_a_missing_release_fails_the_check(project):
    status, output = check(project, "--release", "v0")
    assert "cannot check out release v0" in output
    assert 1 == status


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_a_missing_release_fails_an_upgrade_test_only_in_ci(tmp_path, monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        check_out("no-such-release", tmp_path / "released")
    assert outcome is raised.type
