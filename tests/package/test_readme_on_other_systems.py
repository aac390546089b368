"""The README's programs and commands, on this system and under the emulations in ``other_systems/``."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from starlette.testclient import TestClient
from support.fetching import fetch
from support.pages import ROOT, blocks_of, environment
from support.systems import LINUX, WINDOWS

from replikv.demo.ports import HOST, free_ports
from replikv.web import status_page

pytestmark = pytest.mark.slow

MAP, SERVICE = (block.code for block in blocks_of("README.md"))

PUT, INVALID_PUT, UNDO = re.findall(r"^\$ (replikv [^#\n]+)", (ROOT / "README.md").read_text("utf-8"), re.MULTILINE)

RUN_IN_JOB = """
import runpy, sys
from replikv.cli.client.job_object import kill_descendants_at_exit

kill_descendants_at_exit()
runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
"""
"""Like ``python -m``, but killing the process also kills its workers. Windows has no signals for process groups."""

LONG_PATH = "Library/CloudStorage/OneDrive-Example Company/Projects/café/backend"


def imitation(system, directory="shop"):
    marks = pytest.mark.linux("imitates another system")
    return pytest.param((system, directory), marks=marks, id=system if directory == "shop" else f"{system}-long-path")


SYSTEMS = [
    pytest.param((None, LONG_PATH), id="native"),
    imitation("macos"),
    imitation("macos", LONG_PATH),
    imitation("docker_desktop"),
    imitation("windows"),
]


class Project:
    def __init__(self, directory, system):
        self.directory, self.system = directory, system
        self.options = {"cwd": directory, "env": environment(directory), "stdin": subprocess.DEVNULL, "text": True}
        if system is not None:
            self.options["env"]["PYTHONPATH"] = str(Path(__file__).with_name("other_systems") / system)

    def run(self, command):
        words = [sys.executable, "-m", *command.split()]
        return subprocess.run(words, capture_output=True, timeout=120, check=False, **self.options)

    def output(self, command):
        done = self.run(command)
        assert 0 == done.returncode, done.stdout + done.stderr
        return done.stdout

    @contextlib.contextmanager
    def running(self, code, command):
        """Run a program, and then kill all of its processes, so that they leave their files behind."""
        (self.directory / "shop.py").write_text(code, "utf-8")
        words = [sys.executable, "-u", *(["-c", RUN_IN_JOB] if WINDOWS else ["-m"]), *command.split()]
        with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True, **self.options) as process:
            try:
                yield process
            finally:
                if WINDOWS:
                    process.kill()
                else:
                    os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(params=SYSTEMS)
def project(request, tmp_path):
    system, name = request.param
    (tmp_path / name).mkdir(parents=True)
    return Project(tmp_path / name, system)


def wait_for_price(server, port, price):
    while server.poll() is None:
        with contextlib.suppress(OSError), fetch(f"http://{HOST}:{port}/price", timeout=30) as answer:
            if int(answer.read()) == price:
                return
        time.sleep(0.1)
    pytest.fail("the server exited")


@pytest.mark.slow_cases("native", "docker_desktop")
def test_the_cli_and_the_dashboard_reach_the_service(project):
    [port] = free_ports(1)
    workers = 1 if project.system == "windows" else 2  # uvicorn shares its socket differently on real Windows
    with project.running(SERVICE, f"uvicorn shop:app --workers {workers} --port {port} --no-access-log") as server:
        wait_for_price(server, port, 100)
        project.output(PUT)
        wait_for_price(server, port, 85)
        assert "settings/discount: at most 90\n" == project.run(INVALID_PUT).stderr
        assert "refresh_rates" in project.output("replikv jobs")
        assert "leader" in project.output("replikv status")
        assert "" == project.run("replikv doctor").stderr

        [control_socket] = project.directory.glob(".replikv/*/control.sock")
        assert (LINUX and project.system is None) == control_socket.is_socket()
        dashboard = TestClient(status_page(control_socket.parent, private=False), base_url=f"http://{HOST}")
        assert dashboard.get("/api/overview").is_success

        project.output(UNDO)
        wait_for_price(server, port, 100)


@pytest.mark.slow_cases("native", "windows")
def test_the_cli_reaches_the_first_program_before_and_after_a_kill(project):
    for value in ("one", "two"):
        with project.running(MAP, "shop") as program:
            assert {"hello\n", "greeting is now hello\n"} == {program.stdout.readline() for _ in range(2)}
            project.output(f"replikv put greeting {value}")
            assert f"greeting is now {value}\n" == program.stdout.readline()
        assert "no peer is listening" in project.run("replikv get greeting").stderr
