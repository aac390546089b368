"""Free ports for tests, examples and the demo, many of which run at the same time."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys

import pytest

from replikv.demo.ports import HOST, free_ports


def test_no_port_is_returned_twice() -> None:
    """A port is not returned again soon, even if its first user has not bound it yet."""
    ports = [port for _ in range(100) for port in free_ports(3)]
    assert 300 == len(set(ports))


def test_ports_in_use_are_left_out() -> None:
    """A port that is bound is not returned."""
    with contextlib.ExitStack() as stack:
        (first,) = free_ports(1)
        bound = range(first + 1, first + 20)
        for port in bound:
            with contextlib.suppress(OSError):  # another process has it
                stack.enter_context(socket.socket()).bind((HOST, port))
        assert set(bound).isdisjoint(free_ports(5))


@pytest.mark.slow
def test_processes_get_different_ports() -> None:
    """Processes that ask at the same time get different ports, although none of them has bound its ports yet."""
    # The ports depend on the process id, and a busy machine does not give close ids.
    program = "import os; os.getpid = lambda: {}; from replikv.demo.ports import free_ports; print(*free_ports(50))"
    processes = [
        subprocess.Popen([sys.executable, "-c", program.format(pid)], stdout=subprocess.PIPE, text=True, env=os.environ)
        for pid in (1000, 1001, 1003)
    ]
    ports = [port for process in processes for port in process.communicate()[0].split()]
    assert 150 == len(set(ports))
