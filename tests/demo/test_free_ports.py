"""Free ports for tests, examples and the demo, many of which run at the same time."""

import contextlib
import itertools
import os
import socket
import subprocess
import sys

import pytest
from support.ports import port_block

from replikv.cluster.workers.local import RANGES
from replikv.cluster.workers.slots import SPARE_PORTS
from replikv.demo.ports import HOST, free_ports


def test_no_port_is_returned_twice() -> None:
    """A port is not returned again soon, even if its first user has not bound it yet."""
    ports = [port for _ in range(100) for port in free_ports(3)]
    assert 300 == len(set(ports))


def test_ports_in_use_are_left_out() -> None:
    with contextlib.ExitStack() as stack:
        (first,) = free_ports(1)
        bound = range(first + 1, first + 20)
        for port in bound:
            with contextlib.suppress(OSError):  # another process has it
                stack.enter_context(socket.socket()).bind((HOST, port))
        assert set(bound).isdisjoint(free_ports(5))


@pytest.mark.parametrize("count", [3, 4])
def test_fallback_worker_ports_do_not_overlap_the_ports_of_other_test_processes(count):
    blocks = [port_block(index, count) for index in range(count)]
    assert all(lower[-1] + 5 * SPARE_PORTS < upper[0] for lower, upper in itertools.pairwise(blocks))


def test_local_clusters_cannot_take_the_ports_of_a_test():
    assert RANGES[-1] + RANGES.step <= port_block(0, 4)[0]


def test_a_test_process_chooses_from_its_own_ports(request):
    worker = getattr(request.config, "workerinput", None)
    if not (worker and port_block(0, count := worker["workercount"])):
        pytest.skip("needs up to five xdist workers")
    assert set(free_ports(20)) <= set(port_block(int(worker["workerid"].removeprefix("gw")) % count, count))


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
