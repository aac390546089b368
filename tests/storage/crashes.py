"""Runs of the scripted peer in which one call to the disk crashes or fails."""

import contextlib
from random import Random

from scripted_peer import SCRIPT, Run, recover, states

from replikv.errors import StorageError
from replikv.testing.simulated_disk import PowerCut, SimulatedDisk

EXPECTED = states()

CHANGES = frozenset({"create", "pwrite", "fdatasync", "fsync", "rename", "unlink", "make_directory", "sync_directory"})
"""The calls that change the disk, and may fail because it is full."""


def calls_of_the_script() -> list[str]:
    """The operations of the script in order, if none fails."""
    disk = SimulatedDisk(Random(0))
    Run(disk).go()
    return [operation for operation, _ in disk.calls]


CALLS = calls_of_the_script()


def run_until_it_stops(run: Run) -> None:
    """Run the script until the given call, if it comes that far, then cut the power."""
    with contextlib.suppress(PowerCut):
        run.go()
    run.disk.crash()


def crash_twice(seed: int, number: int, *, ignored: tuple[str, ...] = ()) -> None:
    """Cut the power in a call, again during the next start, and a third time later."""
    random = Random(f"{seed}/{number}")
    disk = SimulatedDisk(random, ignored=ignored)
    run = Run(disk)
    disk.stop(after=number)
    run_until_it_stops(run)
    disk.stop(after=random.randrange(30))
    with contextlib.suppress(PowerCut):
        recover(disk)
    disk.crash()
    run.settle(EXPECTED)
    disk.stop(after=random.randrange(150))
    run_until_it_stops(run)
    run.settle(EXPECTED)
    run.go()
    disk.crash()
    run.settle(EXPECTED)
    assert run.done == len(SCRIPT)
    assert disk.syncs_after_failure == []


def fail_and_go_on(error: int, number: int, times: int | None, *, power: bool, seed: int = 0) -> str:
    """Let a call fail, once or from then on. The peer goes on or ends, and is started again. Returns what happened."""
    disk = SimulatedDisk(Random(f"{seed}/{number}"))
    disk.fail(error, after=number, times=times)
    run = Run(disk)
    try:
        run.go()
        outcome = "went on"
    except StorageError:
        outcome = "ended"
    assert disk.syncs_after_failure == []
    if power:
        disk.crash()
    else:
        disk.kill()
    run.settle(EXPECTED)
    run.go()
    disk.crash()
    run.settle(EXPECTED)
    assert run.done == len(SCRIPT)
    return outcome
