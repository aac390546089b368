"""The programs of the README and of docs/environment.md, under their servers, with the shell beside them."""

import contextlib
import os
import re
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

from replikv.demo.ports import HOST, free_ports

ROOT = Path(__file__).parents[2]
MAP, FASTAPI, SHORTEST, FLASK = (
    program
    for page in ("README.md", "docs/environment.md")
    for program in re.findall(r"```python\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)
)

PROBES = """
import os, time

@app.get("/worker")
def worker():
    time.sleep(0.01)
    return f" {os.getpid()} {settings.discount} "

@schedule.every(hours=1)
def note():
    with open("runs", "a") as runs:
        runs.write("x")
"""

UVICORN = FASTAPI, "uvicorn shop:app --workers 2 --port {}"
GUNICORN = FLASK, f"gunicorn shop:app --workers 2 --bind {HOST}:{{}}"
PRELOADED = FLASK, GUNICORN[1] + " --preload"


def environment(directory, **variables):
    own = {name: value for name, value in os.environ.items() if not name.startswith("REPLIKV_")}
    return {**own, "HOME": str(directory), **variables}


@contextlib.contextmanager
def running(directory, program, command, **variables):
    directory.mkdir(exist_ok=True)
    (directory / "shop.py").write_text(program, "utf-8")
    words = [sys.executable, "-u", "-m", *command.split()]
    with subprocess.Popen(
        words, cwd=directory, env=environment(directory, **variables), stdout=subprocess.PIPE
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextlib.contextmanager
def serving(directory, server, **variables):
    [port] = free_ports(1)
    with running(directory, server[0] + PROBES, server[1].format(port) + " --log-level warning", **variables):
        yield port


def shell(directory, words):
    command = [sys.executable, "-m", "replikv", *words.split()]
    return subprocess.run(
        command, cwd=directory, env=environment(directory), capture_output=True, text=True, check=False
    )


def wait_for_both_workers(port, discount):
    workers = set()
    while len(workers) < 2:
        try:
            with urllib.request.urlopen(f"http://{HOST}:{port}/worker") as answer:
                pid, seen = re.findall(rb"\d+", answer.read())
        except OSError:
            time.sleep(0.05)
            continue
        if int(seen) == discount:
            workers.add(pid)


@pytest.mark.slow
@pytest.mark.parametrize("server", [UVICORN, PRELOADED, GUNICORN], ids=["uvicorn", "preload", "gunicorn"])
def test_all_workers_see_a_setting_and_one_runs_the_job(tmp_path, server):
    """Nothing is configured. A value that the class refuses is refused by the shell."""
    with serving(tmp_path, server) as port:
        wait_for_both_workers(port, 0)
        assert 0 == shell(tmp_path, "put settings/discount 15").returncode
        refused = shell(tmp_path, f"put settings/discount {95 if server is UVICORN else 'many'}")
        assert ("settings/discount: at most 90" if server is UVICORN else "settings/discount: ") in refused.stderr
        wait_for_both_workers(port, 15)
        while not (tmp_path / "runs").exists():
            time.sleep(0.05)
    assert "x" == (tmp_path / "runs").read_text()


@pytest.mark.slow
def test_the_shortest_program_reaches_the_first_one_of_the_readme(tmp_path):
    """They run in one directory."""
    with running(tmp_path, MAP, "shop") as first:
        assert {b"hello\n", b"greeting is now hello\n"} == {first.stdout.readline() for _ in range(2)}
        subprocess.run([sys.executable, "-c", SHORTEST], cwd=tmp_path, env=environment(tmp_path), check=True)
        assert b"greeting is now hello\n" == first.stdout.readline()


@pytest.mark.slow
def test_three_machines_with_three_kinds_of_programs_are_one_cluster(tmp_path):
    """One of them starts alone afterwards, and has the setting."""
    members = ",".join(f"{name}={HOST}:{port}" for name, port in zip("abc", sorted(free_ports(15))[::5], strict=True))
    shared = {"REPLIKV_MEMBERS": members, "REPLIKV_SECRET": "sixteen or more bytes"}
    with (
        running(tmp_path / "c", MAP, "shop", REPLIKV_NODE="c", **shared) as c,
        serving(tmp_path / "b", GUNICORN, REPLIKV_NODE="b", **shared) as b,
        serving(tmp_path / "a", UVICORN, REPLIKV_NODE="a", **shared) as a,
    ):
        assert c.stdout.readline()
        assert 0 == shell(tmp_path / "c", "put settings/discount 15").returncode
        wait_for_both_workers(a, 15)
        wait_for_both_workers(b, 15)
    with serving(tmp_path / "a", UVICORN, REPLIKV_NODE="a", **shared) as a:
        wait_for_both_workers(a, 15)
