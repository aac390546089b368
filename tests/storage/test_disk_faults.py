"""A crash or an error is injected at each I/O call of a scripted peer in turn. No acknowledged write is lost.

The script covers the first start, writes, new segments, local and received snapshots, compaction, restarts and an
address change. The long tier uses more seeds and every combination.
"""

import errno
import itertools
from random import Random

import pytest
from crashes import CALLS, CHANGES, EXPECTED, crash_twice, fail_and_go_on
from scripted_peer import SCRIPT, Run
from support.tiers import long, slow

from replikv.errors import CorruptionError
from replikv.testing.simulated_disk import SimulatedDisk


def test_the_script_uses_every_mutating_file_system_call() -> None:
    """Otherwise, the tests below would miss one."""
    assert CHANGES <= set(CALLS)
    assert len(CALLS) > 200


def test_a_start_finds_the_expected_state_after_each_step() -> None:
    for done in range(len(SCRIPT) + 1):
        disk = SimulatedDisk(Random(0))
        run = Run(disk, SCRIPT[:done])
        run.go()
        run.settle(EXPECTED)
        assert run.done == done or EXPECTED[run.done] == EXPECTED[done]


@pytest.mark.parametrize(("stride", "seed"), [(5, 0), slow(1, 0), *(long(1, seed) for seed in range(1, 21))])
def test_a_crash_at_any_call_loses_nothing_that_was_acknowledged(stride: int, seed: int) -> None:
    """After a power cut in any call, and a second one during recovery or later, all acknowledged steps are there. The
    disk may keep any subset of the sectors and names that were not synced.

    This covers: a torn tail that is fatal (etcd#5230); a torn tail that is not cut, and hides later entries
    (amelie#17); a vote or term that is not durable before the reply (PySyncObj); state and position that do not match
    (etcd#13766); a gap between snapshot and log (canonical/raft#199, hashicorp/raft#85, ratis-2507); a restart while a
    snapshot is received (etcd#18055, logcabin#174).
    """
    for number, operation in list(enumerate(CALLS))[::stride]:
        if operation in CHANGES:  # a crash in a call that only reads is the same as one in the next call
            crash_twice(seed, number)


@pytest.mark.parametrize("sync", ["fdatasync", "fsync", "sync_directory"])
def test_a_disk_that_ignores_a_kind_of_sync_is_noticed(sync: str) -> None:
    """If the disk ignores one kind of sync, acknowledged steps are lost. So each kind is necessary, and the tests above
    would notice if one were missing.
    """
    noticed = 0
    for number in range(len(CALLS) - 1, 0, -10):
        try:
            crash_twice(0, number, ignored=(sync,))
        except AssertionError, CorruptionError:
            noticed += 1
    assert noticed > 5


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("stride", [9, slow(1)])
def test_a_call_that_fails_loses_nothing_that_was_acknowledged(error: int, stride: int) -> None:
    """If any call fails, once or permanently, the peer either continues or stops with an error. Its state is correct
    after a restart.

    A failed sync is never retried ("fsyncgate"). A full disk does not block the log forever (arcadedb#5345).
    """
    outcomes = set()
    for number in range(0, len(CALLS), stride):
        if error == errno.EIO or CALLS[number] in CHANGES:
            outcomes.add(fail_and_go_on(error, number, (1, None)[number % 2], power=bool(number // 2 % 2)))
    assert {errno.EIO: {"ended"}, errno.ENOSPC: {"ended", "went on"}}[error] <= outcomes


@pytest.mark.slow
@pytest.mark.slow_cases(first=2)
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EMFILE])
@pytest.mark.parametrize("stride", [29, long(1)])
def test_no_combination_of_failures_loses_an_acknowledged_write(error: int, stride: int) -> None:
    """Each error is transient or permanent, and is followed by a kill or a power cut."""
    for number, times, power in itertools.product(range(0, len(CALLS), stride), (1, None), (False, True)):
        fail_and_go_on(error, number, times, power=power, seed=error)


def test_writes_resume_after_the_disk_fills_up_at_any_sector() -> None:
    """Only durable writes are acknowledged, and no restart is needed once there is space."""
    disk = SimulatedDisk(Random(0))
    Run(disk).go()
    highest = max(sum(map(len, disk.files().values())), 12_000)
    full = 0
    for capacity in range(0, highest, 512):
        disk = SimulatedDisk(Random(capacity), capacity_bytes=capacity + 100)
        run = Run(disk)
        run.go()
        full += run.full
        disk.crash()
        run.settle(EXPECTED)
        assert run.done == len(SCRIPT)
    assert full > 20
