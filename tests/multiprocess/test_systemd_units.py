"""The systemd units in examples/deploy. The tests run the commands in shop.service as systemd would."""

import configparser
import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from support.polling import wait_until

from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.linux("systemd runs only on Linux")

ROOT = Path(__file__).parents[2]
UNITS = ["shop.service", "replikv@.service"]


def unit_text(name: str) -> str:
    """The unit, with this virtualenv in place of the service's."""
    return re.sub(r"/opt/\w+/\.venv", sys.prefix, (ROOT / "examples" / "deploy" / name).read_text("utf-8"))


def service_section(text: str) -> configparser.SectionProxy:
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(text)
    return unit["Service"]


class Host:
    """The README's shop.py, installed below ``root`` as shop.service describes."""

    def __init__(self, root: Path) -> None:
        [self.port] = free_ports(1)
        self.text = re.sub(r"/(opt|etc|var/lib)/shop", rf"{root}\g<0>", unit_text("shop.service"))
        self.service = service_section(self.text.replace("--port 8000", f"--port {self.port}"))
        self.state = root / "var" / "lib" / self.service["StateDirectory"]
        for directory in (self.state, root / "etc", root / "opt" / "shop"):
            directory.mkdir(parents=True)
        [program] = re.findall(r"```python\n(# shop.py\n.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)
        (root / "opt" / "shop" / "shop.py").write_text(program, "utf-8")

    def may_start(self) -> bool:
        return subprocess.call(shlex.split(self.service["ExecCondition"])) == 0

    @contextlib.contextmanager
    def running(self) -> Iterator[subprocess.Popen[bytes]]:
        with subprocess.Popen(
            shlex.split(self.service["ExecStart"]),
            cwd=self.service["WorkingDirectory"],
            env=dict(each.split("=", 1) for each in shlex.split(self.service["Environment"])),
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def price(self) -> int | None:
        try:
            return httpx.get(f"http://{HOST}:{self.port}/price", trust_env=False).json()
        except httpx.TransportError:
            return None


@pytest.mark.parametrize("name", UNITS)
def test_a_service_is_restarted_whatever_its_exit_status(name: str) -> None:
    service = service_section(unit_text(name))
    assert "always" == service["Restart"]
    assert 2 < int(service["RestartSec"])  # systemd gives up after five starts in ten seconds


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
@pytest.mark.parametrize("name", UNITS)
def test_systemd_accepts_the_unit(name: str, tmp_path: Path) -> None:
    unit = tmp_path / name.replace("@", "@a")
    unit.write_text(unit_text(name), "utf-8")
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
    assert unit.name not in done.stderr  # an invalid setting is only a warning


def test_a_retired_host_is_not_started_again(tmp_path: Path) -> None:
    host = Host(tmp_path)
    assert host.may_start()
    [marker] = re.findall(r"touch (\S+) +on b", host.text)
    Path(marker).touch()
    assert not host.may_start()


@pytest.mark.slow
def test_the_readme_service_keeps_its_settings_across_a_restart(tmp_path: Path) -> None:
    host = Host(tmp_path)
    put = [sys.executable, "-m", "replikv", "put", "settings/discount", "15", "--data-dir", host.state]
    with host.running() as process:
        wait_until(lambda: host.price() == 100)
        wait_until(lambda: subprocess.call(put) == 0)
        process.terminate()
        process.wait(int(host.service["TimeoutStopSec"]))
    with host.running():
        wait_until(lambda: host.price() == 85)
