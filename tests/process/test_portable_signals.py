"""Stop signals run their handlers on every operating system."""

import signal
import subprocess
import sys

import pytest
import trio

from replikv import stop_on_signal

SERVER = """
import signal, sys, threading, time
from replikv.process.servers import stop_server

signal.signal(signal.SIGTERM, lambda *_: sys.exit(42))
threading.Thread(target=stop_server).start()
while True:
    time.sleep(0.01)
"""


def test_stopping_the_server_runs_its_handler() -> None:
    assert 42 == subprocess.run([sys.executable, "-c", SERVER], check=False, timeout=60).returncode


@pytest.mark.parametrize("name", [name for name in ("SIGINT", "SIGTERM", "SIGBREAK") if hasattr(signal, name)])
async def test_each_default_signal_cancels_the_with_block(name: str) -> None:
    with stop_on_signal() as scope:
        signal.raise_signal(getattr(signal, name))
        await trio.sleep_forever()
    assert scope.cancelled_caught
