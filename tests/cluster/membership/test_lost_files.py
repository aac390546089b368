"""A running peer notices that its data directory has disappeared, and stops as it would for a failed disk."""

# ruff: noqa: PT012  # a whole block raises

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
from support.polling import wait_until

from replikv import Cluster, MemoryNetwork, MemoryTransport, OutcomeUnknownError, StorageError, UnavailableError
from replikv.peer import persister


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread looks in real time: no test should wait for that."""
    monkeypatch.setattr(persister, "CHECK_S", 0.01)
    monkeypatch.setattr(persister, "LOST_S", 0.1)


def delete(directory: Path) -> None:
    shutil.rmtree(directory)


def delete_log(directory: Path) -> None:
    for segment in (directory / "wal").glob("*.wal"):
        segment.unlink()


def delete_meta(directory: Path) -> None:
    (directory / "meta").unlink()


def delete_snapshots(directory: Path) -> None:
    def deleted() -> bool:
        shutil.rmtree(directory / "snapshots")
        return True

    # On Windows, a deleted file stays in its directory while the peer's check has it open for os.stat().
    wait_until(deleted, retry_on=OSError)


def rename(directory: Path) -> None:
    directory.rename(directory.with_name("elsewhere"))


def replace_by_empty(directory: Path) -> None:
    rename(directory)
    directory.mkdir()


def replace_by_copy(directory: Path) -> None:
    """The files have the right names, and are others."""
    rename(directory)
    shutil.copytree(directory.with_name("elsewhere"), directory, ignore=shutil.ignore_patterns("*.sock"))


def unmount(directory: Path) -> None:
    """The path leads to another directory from one moment to the next: what a link does without a right to unmount."""
    rename(directory)
    (directory.parent / "below").mkdir()
    directory.symlink_to(directory.parent / "below")


loses_open_files = pytest.mark.posix("deletes or moves open files")

LOSSES = [
    delete_meta,
    delete_snapshots,
    *(
        pytest.param(lose, marks=loses_open_files)
        for lose in (delete, delete_log, rename, replace_by_empty, replace_by_copy, unmount)
    ),
]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("lose", LOSSES)
async def test_lost_files_stop_an_idle_peer(tmp_path: Path, lose: Callable[[Path], None]) -> None:
    """The ``async with`` block is cancelled, and the error says what is missing."""
    with trio.fail_after(30.0), pytest.raises(StorageError, match=r"deleted, moved or replaced|cannot list"):
        async with Cluster("a", data_dir=tmp_path / "a") as cluster:
            await cluster.store.put("key", 1)
            await cluster.snapshot()
            lose(tmp_path / "a")
            await trio.sleep_forever()


@loses_open_files
async def test_puts_fail_with_the_reason_after_files_are_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Puts fail once the loss is detected. Exiting the ``async with`` block at that point does not raise a second
    error.
    """
    monkeypatch.setattr(persister, "LOST_S", 60.0)  # time for the body to leave, on a busy machine
    with trio.fail_after(30.0):
        async with Cluster("a", data_dir=tmp_path / "a") as cluster:
            await cluster.store.put("key", 1)
            delete(tmp_path / "a")
            with pytest.raises((OutcomeUnknownError, UnavailableError), match="deleted, moved or replaced"):
                while True:
                    await cluster.store.put("key", 2)


@loses_open_files
async def test_taking_a_snapshot_after_files_are_lost_stops_the_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The snapshot cannot be written."""
    monkeypatch.setattr(persister, "CHECK_S", 3600.0)
    with trio.fail_after(30.0), pytest.raises(StorageError, match="cannot"):
        async with Cluster("a", data_dir=tmp_path / "a") as cluster:
            await cluster.store.put("key", 1)
            delete(tmp_path / "a")
            await cluster.snapshot()


async def test_changing_the_working_directory_does_not_move_a_relative_data_dir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    async with Cluster("a", data_dir="a") as cluster:
        await cluster.store.put("key", 1)
        (tmp_path / "other").mkdir()
        monkeypatch.chdir(tmp_path / "other")
        await trio.sleep(0.1)
        await cluster.store.put("key", 2)
        await cluster.snapshot()
    assert [] == list((tmp_path / "other").iterdir())


@pytest.mark.slow
@loses_open_files
async def test_a_leader_with_lost_files_transfers_leadership_before_it_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(persister, "LOST_S", 2.0)
    members = {node_id: f"memory-{node_id}" for node_id in "abc"}
    network = MemoryNetwork()
    clusters = {
        node_id: Cluster(node_id, members=members, data_dir=tmp_path / node_id, transport=MemoryTransport(network))
        for node_id in members
    }
    ended: dict[str, set[str | None]] = {}

    async def run(node_id: str, *, task_status: trio.TaskStatus[None]) -> None:
        try:
            await clusters[node_id].run(task_status=task_status)
        except StorageError:
            ended[node_id] = {other.status().leader for name, other in clusters.items() if name != node_id}
            nursery.cancel_scope.cancel()

    with trio.fail_after(30.0):
        async with trio.open_nursery() as nursery:
            for node_id in members:
                await nursery.start(run, node_id)
            leader = await clusters["a"].wait_leader()
            delete(tmp_path / leader)
    assert [leader] == list(ended)
    assert ended[leader].isdisjoint({None, leader})
