"""A Flask application that runs as three gunicorn servers survives a kill, a reload and a stop."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from harness import PROGRAMS_DIR
from support.fetching import fetch
from support.polling import wait_until
from support.ports import ports_in_a_row

from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

PROGRAM = PROGRAMS_DIR / "flask_flags.py"

PATIENCE_S = 60.0
"""Nothing here takes so long, however busy the machine is."""


class Server:
    """One machine: a gunicorn with one worker."""

    def __init__(self, name: str, members: str, directory: Path) -> None:
        self.name = name
        self._url = f"http://{HOST}:{free_ports(1)[0]}"
        self._environment = {
            **os.environ,
            "REPLIKV_NODE": name,
            "REPLIKV_MEMBERS": members,
            "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
        }
        self._directory = directory
        self._log = directory / f"{name}.log"
        self.start()

    def start(self) -> None:
        bind = self._url.removeprefix("http://")
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "gunicorn", "--bind", bind, "--threads", "4", "app"],
                cwd=self._directory,
                env=self._environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def request(self, path: str, value: object = None) -> Any:
        body = None if value is None else json.dumps(value).encode()
        request = urllib.request.Request(
            self._url + path, body, {"content-type": "application/json"}, method="GET" if value is None else "PUT"
        )
        with fetch(request, timeout=PATIENCE_S) as answer:
            return json.load(answer)

    def wait_for(self, path: str, condition: Callable[[Any], bool], value: object = None) -> Any:
        """Make a request until the answer is right. One that fails is made again."""
        answer = None

        def is_expected() -> bool:
            nonlocal answer
            answer = self.request(path, value)
            return condition(answer)

        try:
            wait_until(is_expected, retry_on=OSError)
        except AssertionError as exc:
            exc.add_note(f"{self.name} answers {answer!r}: {self._log.read_text('utf-8')}")
            raise
        return answer

    def kill(self) -> None:
        """End the master and its worker at once."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[Server]]:
    shutil.copy(PROGRAM, tmp_path / "app.py")
    members = ",".join(f"{name}={HOST}:{ports_in_a_row(2)}" for name in "abc")
    servers = [Server(name, members, tmp_path) for name in "abc"]
    try:
        yield servers
    finally:
        for server in servers:
            server.kill()


@pytest.mark.slow
def test_flags_survive_a_kill_a_reload_and_a_stop(servers: list[Server]) -> None:
    """No acknowledged flag is lost, and a reload fails no request."""
    servers[0].wait_for("/flags/dark-mode", lambda answer: answer == "stored", True)
    for server in servers:
        server.wait_for("/flags/dark-mode", lambda value: value is True)

    leader = servers[0].wait_for("/ready", bool)["leader"]
    [killed] = [server for server in servers if server.name == leader]
    first, second = [server for server in servers if server is not killed]
    killed.kill()
    first.wait_for("/flags/dark-mode", lambda answer: answer == "stored", False)
    second.wait_for("/flags/dark-mode", lambda value: value is False)
    killed.start()
    killed.wait_for("/flags/dark-mode", lambda value: value is False)

    over = threading.Event()

    def count() -> int:
        """Set a flag to 1, 2, 3 and so on, and return the last number."""
        number = 0
        while not over.is_set():
            number += 1
            first.request("/flags/count", number)
        return number

    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(count)
        worker = first.wait_for("/ready", bool)["worker"]
        first.process.send_signal(signal.SIGHUP)
        try:
            first.wait_for("/ready", lambda ready: ready["worker"] != worker)
        finally:
            over.set()
        last = counting.result()
    second.wait_for("/flags/count", lambda value: value == last)

    for server in servers:
        server.process.terminate()
        assert 0 == server.process.wait(PATIENCE_S)
