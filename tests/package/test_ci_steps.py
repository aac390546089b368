"""The named steps of .ci/run and .ci/release."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from support.releases import ROOT

pytestmark = [
    pytest.mark.linux("CI runs on Linux"),
    pytest.mark.skipif((ROOT / "PKG-INFO").exists(), reason="the sdist omits these files"),
]

SETUP = """
set -eu -o pipefail
work=$(mktemp -d -p .)
declare -A started=()
say() { echo "== $*"; }
"""
SCRIPT = """
kind=step
steps=(one two three four)
source "$(dirname "$0")/steps"
work() { [ "$1" != "$BROKEN" ]; touch "$1.finished"; }
step_one() { work one; }
step_two() { work two; }
step_three() { work three; }
step_four() { work four; }
step_install() { [ "$BROKEN" != install ]; }
selected+=($BROKEN)
run_step install
run_step one
start_steps two three
run_step four
finish_steps three two
summarize
"""
NAMES = ["one", "two", "three", "four"]


def run(directory, *arguments, broken=""):
    """Run a script with four steps. It has its own setup, because the real one installs system packages."""
    shutil.copy(ROOT / ".ci/steps", directory)
    (directory / "setup").write_text(SETUP, "utf-8")
    (directory / "script").write_text(f"BROKEN={broken}\n{SCRIPT}", "utf-8")
    done = subprocess.run(["bash", "./script", *arguments], cwd=directory, capture_output=True, text=True, check=False)
    summary = done.stdout.partition("== summary")[2]
    return done, dict(re.findall(r"(?m)^(\w+) +(passed|FAILED) +\d+:\d\d", summary))


@pytest.mark.parametrize(("arguments", "expected"), [([], NAMES), (["four", "two"], ["two", "four"])])
def test_the_selected_steps_run_and_report_their_durations(tmp_path, arguments, expected):
    done, results = run(tmp_path, *arguments)
    assert dict.fromkeys(expected, "passed") == results
    assert set(expected) == {path.stem for path in tmp_path.glob("*.finished")}
    assert 0 == done.returncode


@pytest.mark.parametrize("broken", ["one", "three"])
def test_a_failed_command_stops_only_its_step_and_fails_the_run(tmp_path, broken):
    done, results = run(tmp_path, broken=broken)
    assert dict.fromkeys(NAMES, "passed") | {broken: "FAILED"} == results
    assert set(NAMES) - {broken} == {path.stem for path in tmp_path.glob("*.finished")}
    assert done.stdout.endswith(f"./script {broken}\n")
    assert 1 == done.returncode


def test_a_failed_prerequisite_fails_the_run(tmp_path):
    done, results = run(tmp_path, "two", broken="install")
    assert {"install": "FAILED", "two": "passed"} == results
    assert done.stdout.endswith("./script two\n")
    assert 1 == done.returncode


@pytest.mark.parametrize("script", [".ci/run", ".ci/release"])
def test_an_unknown_name_is_refused_with_the_documented_names(script):
    done = subprocess.run(["bash", ROOT / script, "typo"], capture_output=True, text=True, check=False)
    assert 2 == done.returncode
    names = done.stderr.partition("choose from:")[2].split()
    rows = re.findall(r"(?m)^\| `(\w+)` \|", (ROOT / "CONTRIBUTING.md").read_text("utf-8"))
    assert names
    assert " ".join(names) in " ".join(rows)


def test_the_checks_stop_before_installing_anything_if_python_is_too_old(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / "tree/.ci")
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 14, 0)", "utf-8")
    old_python = f'PYTHONPATH="{tmp_path}" exec "{sys.executable}" "$@"'
    programs = dict.fromkeys(["python", "python3", "python3.15"], old_python) | {"apt-get": "echo apt-get; exit 1"}
    for name, command in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{command}\n", "utf-8")
        (tmp_path / name).chmod(0o755)

    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run([tmp_path / "tree/.ci/run"], env=environment, capture_output=True, text=True, check=False)

    assert done.stderr.startswith("Python 3.15 or later, with ensurepip, was not found")
    assert "apt-get" not in done.stdout
    assert 1 == done.returncode
