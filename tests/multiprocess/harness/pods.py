"""Pods without Kubernetes or root: each is a gunicorn with its own loopback address, directory and process group."""

import contextlib
import http.client
import itertools
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from support.polling import wait_until

import replikv
from harness import PROGRAMS_DIR
from replikv.demo.ports import free_ports

CURRENT = Path(replikv.__file__).parents[1]
HTTP_PORT, PEER_PORT = sorted(free_ports(2))
"""The same in every pod. Workers use the ports above the peer's."""
TIMEOUT_S = 90.0
"""Generous enough for a busy host; a step normally takes a few seconds."""
REQUEST_ERRORS = (OSError, http.client.HTTPException)


class Pod:
    """Runs ``pod_app.py`` with the replikv package in ``source``."""

    def __init__(
        self, directory: Path, ip: str, variables: Mapping[str, str], options: Sequence[str], source: Path = CURRENT
    ) -> None:
        self.name = directory.name
        self.ip = ip
        self.source = source
        self._log = directory.with_suffix(".log")
        directory.mkdir()
        command = [sys.executable, "-m", "gunicorn", f"--bind={ip}:{HTTP_PORT}", "--timeout=0", *options]
        own = {
            "POD_NAME": self.name,
            "HOME": str(directory),
            "XDG_RUNTIME_DIR": str(directory),
            "PYTHONPATH": os.pathsep.join([str(source), str(PROGRAMS_DIR)]),
        }
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("REPLIKV_")}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [*command, "pod_app:app"],
                cwd=directory,
                env={**inherited, **variables, **own},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def get(self, path: str) -> Any:
        """Make one request. Raises OSError or HTTPException if it fails."""
        assert self.process.poll() is None, f"{self.name} has exited"
        with contextlib.closing(http.client.HTTPConnection(self.ip, HTTP_PORT, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read()
        if response.status != 200:
            raise http.client.HTTPException(body.decode())
        return json.loads(body)

    def put(self, key: str, value: str) -> None:
        wait_until(lambda: self.get(f"/put/{key}/{value}"), retry_on=REQUEST_ERRORS)

    def token(self) -> int:
        """Acquire and release a lock, and return its fencing token."""
        return wait_until(lambda: self.get("/token"), retry_on=REQUEST_ERRORS)

    def status(self, condition: Callable[[dict[str, Any]], object] = lambda _: True) -> dict[str, Any]:
        """Wait for a worker whose status meets the condition."""
        return wait_until(lambda: condition(status := self.get("/status")) and status, retry_on=REQUEST_ERRORS)

    def ready(self) -> dict[str, Any]:
        """Wait as the startup probe does, and return the first status that passes it."""
        status = self.status(lambda status: status["ready"])
        assert Path(status["package"]).is_relative_to(self.source)
        return status

    def log(self) -> str:
        return self._log.read_text("utf-8")

    def kill(self) -> None:
        """Send SIGKILL to gunicorn and its workers."""
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Deployment:
    """Starts and deletes pods, and lists them under the name of the headless Service for as long as they exist."""

    def __init__(self, directory: Path) -> None:
        self.pods: list[Pod] = []
        self.ever: list[Pod] = []
        self._directory = directory
        self._dns = directory / "dns"
        # Linux routes all of 127.0.0.0/8 to this host. A random subnet keeps concurrent tests apart.
        subnet = "127.{}.{}".format(*random.SystemRandom().sample(range(1, 255), 2))
        self._ips = (f"{subnet}.{number}" for number in itertools.count(1))

    def start(
        self,
        count: int,
        variables: Callable[[Path, str], Mapping[str, str]],
        options: Sequence[str],
        source: Path = CURRENT,
    ) -> list[Pod]:
        """Start pods. ``variables`` is called with the directory and the IP address of each."""
        ips = list(itertools.islice(self._ips, count))
        self._publish(*ips)
        for ip in ips:
            directory = self._directory / f"shop-{len(self.ever)}"
            pod = Pod(directory, ip, {**variables(directory, ip), "POD_DNS": str(self._dns)}, options, source)
            self.pods.append(pod)
            self.ever.append(pod)
        return self.pods[-count:]

    def stop(self, *pods: Pod) -> None:
        """Delete these pods gracefully, all at once."""
        for pod in pods:
            pod.process.terminate()
        for pod in pods:
            assert 0 == pod.process.wait(TIMEOUT_S)
        self.kill(*pods)

    def kill(self, *pods: Pod) -> None:
        """Delete these pods without warning."""
        for pod in pods:
            pod.kill()
            self.pods.remove(pod)
        self._publish()

    def _publish(self, *starting: str) -> None:
        ips = [*(pod.ip for pod in self.pods), *starting]
        draft = self._dns.with_suffix(".new")
        draft.write_text("".join(f"shop-peers {ip}\n" for ip in ips), "utf-8")
        draft.replace(self._dns)


@contextlib.contextmanager
def deployment_in(directory: Path) -> Iterator[Deployment]:
    """Kills the remaining pods on exit, and prints all logs for pytest to show after a failure."""
    deployment = Deployment(directory)
    try:
        yield deployment
    finally:
        deployment.kill(*deployment.pods)
        for pod in deployment.ever:
            sys.stdout.write(f"---- {pod.name} at {pod.ip}\n{pod.log()}")
