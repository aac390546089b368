"""``DIR/leases``: the leases of a killed process, for the next process of the same directory only."""

from __future__ import annotations

import random
import shutil
import struct
from pathlib import Path

import pytest
from support.costs import counting_calls

from replikv import Cluster
from replikv.storage.lease_notes import NAME, PRUNE_THRESHOLD, LeaseNotes


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "state"
    directory.mkdir()
    (directory / "lock").touch()
    return directory


def test_the_next_process_reads_the_noted_leases(directory: Path) -> None:
    """The next process reads the notes, except those whose places were used again. It keeps them until the leases are
    gone, and adds its own.
    """
    notes = LeaseNotes(directory, "one")
    assert () == notes.previous
    assert not (directory / NAME).exists()
    for lease in (5, 6, 7):
        notes.add(lease, ())
    notes.discard(6)
    notes.add(8, ())

    second = LeaseNotes(directory, "one")
    assert (5, 8, 7) == second.previous
    second.discard(5)
    second.add(9, ())

    assert {7, 8, 9} == set(LeaseNotes(directory, "one").previous)


def test_notes_in_a_copied_directory_are_ignored(directory: Path, tmp_path: Path) -> None:
    """Notes in a copy of the directory are ignored, because the process that wrote them may live. So are notes in a
    directory that was cleared and used again.
    """
    LeaseNotes(directory, "one").add(5, ())
    copy = tmp_path / "copy"
    shutil.copytree(directory, copy)

    assert () == LeaseNotes(copy, "one").previous
    assert not (copy / NAME).exists()
    assert () == LeaseNotes(directory, "another").previous


def test_unrevoked_leases_stay_noted_at_shutdown(directory: Path) -> None:
    """Leases of blocks that have ended stay noted, because no code relies on them. Leases of running blocks are
    dropped, because they may go on in the same process.
    """
    notes = LeaseNotes(directory, "one")
    for lease in (5, 6):
        notes.add(lease, ())
    notes.close(running={6})
    assert (5,) == LeaseNotes(directory, "one").previous

    notes = LeaseNotes(directory, "one")
    notes.discard(5)
    notes.close(running=())
    assert not (directory / NAME).exists()


def test_leases_that_have_expired_do_not_pile_up(directory: Path) -> None:
    """Notes of expired leases are deleted when there are many. No call reports their end."""
    notes = LeaseNotes(directory, "one")
    for lease in range(1, 10 * PRUNE_THRESHOLD):
        notes.add(lease, {5, lease})
    previous = LeaseNotes(directory, "one").previous
    assert 5 in previous
    assert len(previous) <= 2 * PRUNE_THRESHOLD


def test_damaged_or_missing_notes_are_ignored(directory: Path) -> None:
    """If the file is damaged or the directory is missing, there are no notes, and the leases expire by themselves."""
    notes = LeaseNotes(directory, "one")
    notes.add(5, ())
    with (directory / NAME).open("ab") as file:
        file.write(b"\1\2\3")
    assert (5,) == LeaseNotes(directory, "one").previous
    shutil.rmtree(directory)
    notes.add(6, ())
    notes.close(running=())


def test_notes_pass_to_the_next_incarnation(directory: Path) -> None:
    notes = LeaseNotes(directory, "before")
    notes.add(7, ())
    notes.pass_to("after")
    notes.add(8, ())

    assert (7, 8) == LeaseNotes(directory, "after").previous


def test_ids_recorded_in_advance_survive_a_crash_and_exclude_other_leases(directory):
    notes = LeaseNotes(directory, "one")
    notes.add(10, {12}, ahead=3)

    assert [True, False, False, False] == [notes.take(lease) for lease in (11, 11, 12, 14)]
    assert {10, 11, 13} == set(LeaseNotes(directory, "one").previous)


def test_unused_ids_are_dropped_at_shutdown(directory):
    notes = LeaseNotes(directory, "one")
    notes.add(10, (), ahead=3)
    notes.take(11)
    notes.close(running=[10])

    assert (11,) == LeaseNotes(directory, "one").previous


def test_every_held_lease_is_in_a_file_of_bounded_size(directory):
    """IDs are skipped, mixed with those that the cluster assigns, and sometimes expire without being discarded."""
    notes, held, rng = LeaseNotes(directory, "one"), [], random.Random(1)
    for chosen in range(10_000, 11_500):
        if rng.random() < 0.2:
            continue
        lease, ahead = (chosen, 7) if rng.random() < 0.7 else (chosen - 9_000, 0)
        held.append(lease)
        notes.add(lease, held, ahead)
        recorded = [each for (each,) in struct.iter_unpack(">Q", (directory / NAME).read_bytes()[16:])]
        assert set(held) <= set(recorded)
        assert len(recorded) < 2 * PRUNE_THRESHOLD
        if len(held) > 10:
            ended = held.pop(rng.randrange(10))
            if rng.random() < 0.5:
                notes.discard(ended)


async def test_most_locks_are_recorded_without_a_thread(tmp_path):
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("ready", True)
        with counting_calls() as calls:
            for _ in range(40):
                async with cluster.lock("x") as held:
                    assert held.lease.id.to_bytes(8) in (tmp_path / NAME).read_bytes()

    assert calls["run_in_thread"] < 40  # each use counts several times, once for every resumption
