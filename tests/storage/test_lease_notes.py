"""The ``DIR/leases`` file passes a killed process's leases on to the next process in the same directory only."""

import errno
import random
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import pytest
from support.releases import LATEST, source_of

from replikv import Cluster, StorageError
from replikv.peer.leases.blocks import PEER_CHOSEN_IDS
from replikv.storage.lease_notes import NAME, PRUNE_THRESHOLD, LeaseNotes, NoteFiles

CHOSEN = PEER_CHOSEN_IDS.start


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "state"
    directory.mkdir()
    (directory / "lock").touch()
    return directory


def test_the_next_process_reads_the_noted_leases(directory: Path) -> None:
    """A discarded lease disappears when its slot is reused. The next process keeps the inherited notes until it
    discards them, and adds its own.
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


def test_an_erased_lease_is_hidden_from_the_next_process_or_else_an_error_is_raised(directory: Path) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    files = NoteFiles()
    notes = LeaseNotes(directory, "one", files)
    for lease in (5, 6, 7):
        notes.add(lease, ())
    notes.erase(7)
    assert (5, 6) == LeaseNotes(directory, "one").previous

    files.write_at = files.remove = refuse
    with pytest.raises(StorageError, match="No space"):
        notes.erase(6)
    del files.remove
    notes.erase(6)
    assert () == LeaseNotes(directory, "one").previous


def test_notes_in_a_copied_directory_are_ignored(directory: Path, tmp_path: Path) -> None:
    """The process that wrote them may still be alive. Notes are also ignored if the directory was reinitialized."""
    LeaseNotes(directory, "one").add(5, ())
    copy = tmp_path / "copy"
    shutil.copytree(directory, copy)

    assert () == LeaseNotes(copy, "one").previous
    assert not (copy / NAME).exists()
    assert () == LeaseNotes(directory, "another").previous


def test_unrevoked_leases_stay_noted_at_shutdown(directory: Path) -> None:
    """Leases whose ``async with`` blocks have exited stay in the file, because no code relies on them. Those of blocks
    that are still running are dropped, because the process may keep running without the peer.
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
    """No call reports that a lease has expired, so such notes are pruned once there are many of them."""
    notes = LeaseNotes(directory, "one")
    for lease in range(1, 10 * PRUNE_THRESHOLD):
        notes.add(lease, {5, lease})
    previous = LeaseNotes(directory, "one").previous
    assert 5 in previous
    assert len(previous) <= 2 * PRUNE_THRESHOLD


def test_a_partial_record_or_a_missing_directory_is_not_an_error(directory: Path) -> None:
    """Any lease that goes unrecorded simply expires."""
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


def test_format_2_has_an_empty_slot_before_the_leases(directory):
    notes = LeaseNotes(directory, "one")
    notes.add(7, ())
    notes.add(CHOSEN, ())

    assert "0000000000000000 0000000000000007 0010000000000000" == (directory / NAME).read_bytes()[16:].hex(" ", 8)
    assert (7, CHOSEN) == LeaseNotes(directory, "one").previous


def use_released_notes(source, directory, statement):
    """Run a statement with a release's notes."""
    program = f"""if True:
        import pathlib, sys
        from replikv.storage.lease_notes import LeaseNotes
        assert pathlib.Path(sys.modules["replikv"].__path__[0]).samefile("replikv")
        notes = LeaseNotes(pathlib.Path(sys.argv[1]), "one")
        {statement}
    """
    subprocess.run([sys.executable, "-c", program, directory], cwd=source, check=True)


def test_chosen_ids_in_format_1_are_ignored(directory):
    """Format 1 lacks the empty slot. 0.4.0 also listed the leases of keys with a TTL there."""
    notes, path = LeaseNotes(directory, "one"), directory / NAME
    for lease in (CHOSEN, 7):
        notes.add(lease, ())
    path.write_bytes(path.read_bytes()[:16] + path.read_bytes()[24:])

    for _ in range(2):  # the first start converts the file
        assert (7,) == LeaseNotes(directory, "one").previous


@pytest.mark.slow
def test_the_notes_survive_a_rollback_and_an_upgrade(directory):
    LeaseNotes(directory, "one").add(CHOSEN, ())
    use_released_notes(source_of(LATEST), directory, f"notes.add({CHOSEN + 1}, ())")
    assert (CHOSEN, CHOSEN + 1) == LeaseNotes(directory, "one").previous


def test_every_held_lease_is_in_a_file_of_bounded_size(directory):
    """IDs are skipped, mixed with those that the cluster assigns, and sometimes expire without being discarded."""
    notes, held, rng = LeaseNotes(directory, "one"), [], random.Random(1)
    for chosen in range(10_000, 11_500):
        if rng.random() < 0.2:
            continue
        lease = chosen if rng.random() < 0.7 else chosen - 9_000
        held.append(lease)
        notes.add(lease, held)
        recorded = [each for (each,) in struct.iter_unpack(">Q", (directory / NAME).read_bytes()[16:])]
        assert set(held) <= set(recorded)
        assert len(recorded) < 2 * PRUNE_THRESHOLD
        if len(held) > 10:
            ended = held.pop(rng.randrange(10))
            if rng.random() < 0.5:
                notes.discard(ended)


async def test_only_leases_held_by_context_managers_are_recorded(tmp_path):
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("session", True, ttl_s=60)
        await cluster.store.grant_lease(60)
        for _ in range(3):
            async with cluster.lock("x") as held:
                assert held.lease.id.to_bytes(8) == (tmp_path / NAME).read_bytes()[24:]
