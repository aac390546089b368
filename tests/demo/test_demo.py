"""The command ``replikv demo``, run as a user runs it."""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytestmark = pytest.mark.linux("finds the demo's processes in /proc")

TIME_MAX_S = 90.0
"""More than the demo allows itself."""

GONE_MAX_S = 30.0
"""What processes may take to notice that their parent is gone, and to end, on a busy machine."""

LOOK_S = 0.05


def start_demo(directory: Path) -> subprocess.Popen[str]:
    """Start the demo with its temporary files in this directory, by which its processes are found."""
    return subprocess.Popen(
        [sys.executable, "-m", "replikv", "demo"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "TMPDIR": str(directory), "NO_COLOR": "1", "REPLIKV_TLS_CERT": "the demo ignores this"},
        text=True,
    )


def wait_for_output(demo: subprocess.Popen[str], words: str) -> None:
    """Read the output of the demo until a line has these words."""
    assert demo.stdout is not None
    assert any(words in line for line in demo.stdout)


def processes_of(directory: Path) -> list[int]:
    """The ids of processes that have the directory in their command line."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                command = (entry / "cmdline").read_bytes()
            except OSError:  # it has ended just now
                continue
            if bytes(directory) in command:
                found.append(int(entry.name))
    return found


def leftovers(directory: Path) -> list[object]:
    """The processes and files of the demo that are left after the time limit."""
    deadline = time.monotonic() + GONE_MAX_S
    while (left := [*processes_of(directory), *directory.iterdir()]) and time.monotonic() < deadline:
        time.sleep(LOOK_S)
    return left


@pytest.mark.slow
def test_the_demo_prints_its_steps_and_cleans_up(tmp_path: Path) -> None:
    """It exits with code 0, and leaves no process or file behind."""
    with start_demo(tmp_path) as demo:
        output, errors = demo.communicate(timeout=TIME_MAX_S)
        assert (0, "") == (demo.returncode, errors), output
    assert [] == leftovers(tmp_path)
    for step in (
        "are up",
        "elected leader of term",
        "watches received it",
        "kill -9",
        "puts continued",
        "caught up",
        "identical",
    ):
        assert step in output
    assert 2 == output.count("elected leader"), "one at the start, one after the kill"
    digests = re.findall(r"sha256 ([0-9a-f]{64})", output)
    assert 3 == len(digests)
    assert 1 == len(set(digests))
    assert output.isascii(), "a terminal of any encoding shows it"
    assert "\x1b" not in output


@pytest.mark.slow
@pytest.mark.slow_cases("SIGKILL--9")
@pytest.mark.parametrize(("name", "code"), [("SIGINT", 130), ("SIGTERM", 143), ("SIGKILL", -9)])
def test_a_demo_stopped_by_a_signal_cleans_up(name: str, code: int, tmp_path: Path) -> None:
    """Its child processes exit and its files are deleted, even after SIGKILL."""
    with start_demo(tmp_path) as demo:
        wait_for_output(demo, "are up")
        assert 3 == len(processes_of(tmp_path))
        demo.send_signal(signal.Signals[name])
        assert code == demo.wait(timeout=GONE_MAX_S)
        assert [] == leftovers(tmp_path)


@pytest.mark.slow
def test_a_demo_whose_process_dies_fails_with_the_reason(tmp_path: Path) -> None:
    """If a process of the demo dies, the exit code is 1, and the error names the process and the step."""
    with start_demo(tmp_path) as demo:
        wait_for_output(demo, "are up")
        assert demo.stdout is not None
        found = re.search(r"pid (\d+)", demo.stdout.readline())
        assert found is not None
        os.kill(int(found[1]), signal.SIGKILL)
        _, errors = demo.communicate(timeout=TIME_MAX_S)
        assert 1 == demo.returncode
        assert re.fullmatch(r"replikv demo: failed: [abc] exited unexpectedly: .* \(while .*\)\n", errors), errors
        assert [] == leftovers(tmp_path)


@pytest.mark.slow
def test_a_demo_with_closed_stdout_fails_and_cleans_up(tmp_path: Path) -> None:
    """If its output is closed, for example by ``head``, the demo prints one line instead of a traceback."""
    with start_demo(tmp_path) as demo:
        assert demo.stdout is not None
        assert demo.stderr is not None
        demo.stdout.readline()
        demo.stdout.close()
        errors = demo.stderr.read()
        assert 1 == demo.wait(timeout=TIME_MAX_S)
        assert 1 == len(errors.splitlines()), errors
        assert "replikv demo: failed: " in errors
        assert [] == leftovers(tmp_path)
