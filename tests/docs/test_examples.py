"""The examples exit on their own and print the expected lines."""

import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from support.examples import EXAMPLES, EXPECTED
from support.pages import environment
from support.programs import run_program
from support.systems import TERMINATED

AT_ONCE = 4
"""Examples that are run at the same time: most of what they do is wait."""


@pytest.fixture(scope="module")
def outputs(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Mapping[str, Future[str]]]:
    """The output or the error of each requested example."""
    own = [item for item in request.session.items if item.path == request.path and "outputs" in item.fixturenames]
    names = [item.callspec.params["name"] for item in own]
    with ThreadPoolExecutor(AT_ONCE) as pool:
        yield {
            name: pool.submit(run_program, (EXAMPLES / name).read_text("utf-8"), tmp_path_factory.mktemp("example"))
            for name in names
        }


def case(name: str) -> object:
    marks = [] if name == "quickstart.py" else [pytest.mark.slow]
    if name in {"job_queue.py", "rolling_replacement.py"}:
        marks.append(pytest.mark.posix("the example stops its processes with signals"))
    return pytest.param(name, marks=marks)


@pytest.mark.parametrize("name", [case(name) for name in sorted(EXPECTED)])
def test_an_example_prints_its_expected_lines(name: str, outputs: Mapping[str, Future[str]]) -> None:
    """It also exits with code 0 and leaves no files behind."""
    output = outputs[name].result()
    assert [] == [line for line in EXPECTED[name] if re.search(line, output, re.MULTILINE) is None], output


def test_every_example_is_run() -> None:
    """Each example has expected lines, or is run by the test below or by tests/multiprocess/test_service.py."""
    assert sorted([*EXPECTED, "service.py", "settings_and_jobs.py"]) == sorted(
        path.name for path in EXAMPLES.glob("*.py")
    )


@pytest.mark.slow
def test_the_job_in_the_settings_example_sees_a_change_from_the_cli(tmp_path):
    place = {"cwd": tmp_path, "env": environment(tmp_path), "text": True}
    with subprocess.Popen([sys.executable, EXAMPLES / "settings_and_jobs.py"], stdout=subprocess.PIPE, **place) as app:
        try:
            assert "the discount is 0%\n" == next(line for line in app.stdout if "discount" in line)
            assert any("tea costs 100" in line for line in app.stdout)
            subprocess.run([sys.executable, "-m", "replikv", "put", "settings/discount", "15"], check=True, **place)
            assert any("tea costs 85" in line for line in app.stdout)
        finally:
            app.terminate()
            app.communicate()
    assert TERMINATED == app.returncode
