"""Failed operations are retried with backoff, and error messages name the cause."""

import errno
import os
import runpy
import socket
from collections.abc import Sequence
from pathlib import Path

import pytest
import structlog.testing
import trio
from support.clusters import UnsyncedFile, UnsyncedFileSystem, peer_of, running

from replikv import Cluster, ClusterClosedError, MemoryTransport, StorageError
from replikv.storage.filesystem import storage_error


def failure(number: int, path: Path) -> StorageError:
    return storage_error("write to", path, OSError(number, os.strerror(number)))


@pytest.mark.portable
async def test_snapshots_to_a_member_with_a_full_disk_back_off(
    autojump_clock: trio.abc.Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each side logs the cause once. The member catches up when its disk has space again."""
    attempts: set[Path] = set()
    write = UnsyncedFile.pwrite

    def pwrite(file: UnsyncedFile, data: bytes, offset: int) -> None:
        if file.path.parent == tmp_path / "b" / "snapshots" and offset + len(data) > 100_000:
            attempts.add(file.path)
            raise failure(errno.ENOSPC, file.path)
        write(file, data, offset)

    async with running("a", disks=tmp_path, trailing_entries=1) as peers:
        await peers.join("b", learner=True)
        await peers.shutdown("b")
        await trio.sleep(2)  # the leader keeps entries for a member that it has heard lately
        for number in range(6):
            await peers["a"].store.put(str(number), bytes(500_000))
        await peers["a"].snapshot()
        with monkeypatch.context() as patch, structlog.testing.capture_logs() as logs:
            patch.setattr(UnsyncedFile, "pwrite", pwrite)
            await peers.restart("b")
            await trio.sleep(15)
        assert 3 <= len(attempts) <= 7
        warnings = [line["event"] for line in logs if line["log_level"] == "warning"]
        assert ["disk full", "snapshot sending fails again"] == warnings
        assert "the disk is full" in peers["a"].doctor()[0]
        assert "No space left" in peers["b"].doctor()[0]
        await peers.converge()
        await trio.sleep(0.5)
        assert [[], []] == [cluster.doctor() for cluster in peers.all]


class HangingAddresses(MemoryTransport):
    """One name has six addresses that never answer, and that of a member."""

    async def resolve(self, address: str) -> Sequence[str]:
        return [*(f"hung-{number}" for number in range(6)), "memory-a"] if address == "service" else [address]

    async def call(self, address, hello, settings):
        if address.startswith("hung"):
            await trio.sleep(settings.connect_timeout_s)
        return await super().call(address, hello, settings)


@pytest.mark.parametrize("members", [None, {"b": "memory-b", "c": "memory-c"}])
async def test_unresponsive_addresses_do_not_delay_a_join(
    autojump_clock: trio.abc.Clock, members: dict[str, str] | None
) -> None:
    """This holds both for a new peer and for one that would otherwise bootstrap a cluster."""
    async with running("a") as peers:
        await peers["a"].store.put("key", 1)
        begun, transport = trio.current_time(), HangingAddresses(peers.network)
        async with Cluster("b", members=members, address="memory-b", join=["service"], transport=transport) as new:
            assert 1 == await new.store.get("key")
            assert trio.current_time() < begun + 2


@pytest.mark.parametrize("breaks", [False, True])
async def test_the_doctor_names_a_link_that_loses_large_frames(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch, breaks: bool
) -> None:
    """The leader reports the link whether a large frame is silently dropped or closes the connection."""
    async with running("a") as peers:
        await (await peers.join("b", learner=True)).wait_ready()
        transport = peer_of(peers["a"]).supervisor._transport
        send = transport.send

        def send_small(node_id: str, frame: bytes) -> bool:
            if len(frame) > 1400 and breaks:
                peer_of(peers["b"]).supervisor._transport._hang_up("a")
            return len(frame) > 1400 or send(node_id, frame)

        monkeypatch.setattr(transport, "send", send_small)
        await peers["a"].store.put("key", bytes(2000))
        await trio.sleep(7)
        (sentence,) = peers["a"].doctor()
        assert ("dropping large ones" if breaks else "drops large frames") in sentence
        assert breaks == ("it has disconnected" in sentence)


async def test_a_listed_non_member_is_logged_once(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """The warning says that listing a peer in ``members=`` does not add it to an existing cluster."""
    async with running("a", disks=tmp_path) as peers:
        await peers["a"].store.put("key", 1)
        await peers.shutdown("a")
        with structlog.testing.capture_logs() as logs:
            await peers.start("a", members={**peers.members, "x": "memory-x"})
            await trio.sleep(5)
        (warning,) = [line for line in logs if line["log_level"] == "warning"]
        assert warning["reason"].startswith("REPLIKV_MEMBERS (members=) lists x, which is not a member")


@pytest.mark.parametrize(
    ("number", "words"), [(errno.EROFS, "mounted read-only"), (errno.EACCES, "write .*snapshots: change its perm")]
)
async def test_a_snapshot_write_error_stops_the_peer(
    autojump_clock: trio.abc.Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, words: str
) -> None:
    """Both ``snapshot()`` and ``run()`` raise an error that names the cause."""

    def refuse(_: object, path: Path, *, create: bool = False) -> None:
        raise failure(number, path)

    async def run(task_status: trio.TaskStatus[None]) -> None:
        with pytest.raises(StorageError, match=words):
            await cluster.run(task_status=task_status)

    async with running("a", absent="a", disks=tmp_path) as peers, trio.open_nursery() as nursery:
        cluster = peers.make("a")
        await nursery.start(run)
        await cluster.store.put("key", 1)
        monkeypatch.setattr(UnsyncedFileSystem, "open", refuse)
        with pytest.raises(ClusterClosedError, match=words):
            await cluster.snapshot()


@pytest.mark.posix("binds a Unix socket")
def test_only_a_leading_at_sign_in_notify_socket_is_special(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The socket paths of systemd's template units have an ``@`` in the middle."""
    service = runpy.run_path(str(Path(__file__).parents[3] / "examples" / "service.py"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "replikv@a")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind("replikv@a")
        service["notify_ready"]()
        assert b"READY=1" == supervisor.recv(100)
