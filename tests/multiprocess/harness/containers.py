"""Runs commands as a container runtime would: as PID 1, with their own network, hostname and /var/lib."""

import contextlib
import itertools
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.polling import wait_until

TIMEOUT_S = 90.0


def _unshare():
    user = ["--map-root-user"] if os.geteuid() else []
    return ["unshare", *user, "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]


class Container:
    def __init__(self, name, command, volume, target, directory, variables):
        self.log = volume.with_name(f"{name}.log")
        self._directory = directory
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
        self._environment = {"PATH": path, "HOME": "/var/lib", "COLUMNS": "200", **variables}
        script = (
            f"ip link set lo up && hostname {name} && mount -t tmpfs own /var/lib && mkdir -p {target}"
            f' && mount --bind {shlex.quote(str(volume))} {target} && echo created && exec "$@"'
        )
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [*_unshare(), "sh", "-c", script, "sh", *command],
                cwd=directory,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        self.wait_for("created\n")

    @property
    def output(self):
        return self.log.read_text("utf-8").removeprefix("created\n")

    @property
    def _init(self):
        return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_bytes())

    def wait_for(self, text):
        wait_until(lambda: self.process.poll() is not None or text in self.log.read_text("utf-8"))
        assert text in self.log.read_text("utf-8")
        return self

    def exec(self, command, status=0):
        """Run a shell command in this container, and return its output."""
        user = ["--user", "--preserve-credentials"] if os.geteuid() else []
        enter = ["nsenter", f"--target={self._init}", *user, "--net", "--uts", "--pid", "--mount"]
        done = subprocess.run(
            [*enter, "env", "-C", self._directory, "sh", "-c", f"exec 2>&1; {command}"],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert status in (None, done.returncode), done.stdout + done.stderr
        return done.stdout

    def wait(self, status=0):
        assert status == self.process.wait(TIMEOUT_S), self.output
        return self.output

    def stop(self):
        os.kill(self._init, signal.SIGTERM)
        return self.wait()

    def kill(self):
        with self.process, contextlib.suppress(OSError, ValueError):  # it may have exited
            if self.process.poll() is None:
                os.kill(self._init, signal.SIGKILL)


@pytest.fixture
def run_container(tmp_path):
    """A function that starts a container. All containers share the volume ``tmp_path / "volume"``."""
    probe = f"PATH=$PATH:/usr/sbin {shlex.join(_unshare())} sh -c 'ip link set lo up && mount -t tmpfs own /var/lib'"
    if subprocess.run(["sh", "-c", probe], capture_output=True, check=False).returncode:
        pytest.skip("needs unshare, ip and the permission to create namespaces")
    (volume := tmp_path / "volume").mkdir()
    numbers = itertools.count(1)

    def run(*command, target="/var/lib/shop", directory=tmp_path, **variables):
        variables = {"REPLIKV_DATA_DIR": f"{target}/replikv"} | variables
        container = Container(f"box{next(numbers)}", command, volume, target, directory, variables)
        cleanup.callback(lambda: sys.stdout.write(container.output))
        cleanup.callback(container.kill)
        return container

    with contextlib.ExitStack() as cleanup:
        yield run
