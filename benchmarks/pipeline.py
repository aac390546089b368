"""The bare pipeline, a baseline that does nothing but make a put durable on a majority of three processes.

It gives an upper bound on throughput. The leader is fixed, there are no terms, elections, sessions or history, and the
log cannot be read back. What remains are the steps that any implementation built on the same libraries must perform:

1. The leader combines all pending puts into one batch. Each command is encoded and checksummed.
2. The leader and both followers write the batch to a preallocated file, which a thread syncs to disk.
3. The followers receive the batch over TCP, decode it, store it in a dict, and acknowledge it after the sync.
4. A put returns once its batch is on two of the three disks and has been applied to the leader's dict.

A put issued on a follower needs two more messages: the follower forwards the command to the leader, and the leader
notifies the follower once the batch is on two disks.
"""

import os
import queue
import socket
import struct
import threading
import zlib
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import cbor2
import trio

from benchmarks.children import Pipe, answer, run_child
from benchmarks.load import KEYS, VALUE, window
from benchmarks.member import Member

__all__ = ["serve"]

FILE_BYTES: Final = 16 * 1024 * 1024
"""The size of the log file, which is used as a ring buffer. It matches a segment of replikv's write-ahead log."""

START_TIMEOUT_S: Final = 20.0

_BATCH: Final = struct.Struct(">IQQ")
"""The header of a message from the leader: body length, batch number and commit count.

Batches are numbered consecutively from 1. In a commit notification, the first two fields are zero and the third is the
number of the follower's commands that have been committed.
"""
_COMMAND: Final = struct.Struct(">II")
"""The header of a command: its length and checksum."""
_ANSWER: Final = struct.Struct(">QI")
"""The header of a message from a follower.

It holds the number of the last batch that the follower synced, and the length of the forwarded put (0 if none).
"""
_PUT: Final = 1


class Mailbox[T]:
    """A queue with a single consumer task, which takes all pending items in one batch."""

    def __init__(self) -> None:
        self._items: list[T] = []
        self._filled = trio.Event()

    def put(self, item: T) -> None:
        """Add an item."""
        self._items.append(item)
        self._filled.set()

    async def take(self) -> list[T]:
        """Wait until at least one item is available, then remove and return all items."""
        await self._filled.wait()
        self._filled = trio.Event()
        items, self._items = self._items, []
        return items


class Disk:
    """A file and its writer thread. All data queued during one sync is written together and shares the next sync."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        os.pwrite(self._file, bytes(FILE_BYTES), 0)
        os.fsync(self._file)
        self._queue: queue.SimpleQueue[tuple[bytes, Callable[[], None]]] = queue.SimpleQueue()
        self._token = trio.lowlevel.current_trio_token()
        threading.Thread(target=self._write, daemon=True).start()

    def submit(self, data: bytes, done: Callable[[], None]) -> None:
        """Queue data for writing. ``done()`` is called in the event loop once the data has been synced."""
        self._queue.put((data, done))

    def _write(self) -> None:
        offset = 0
        while True:
            batch = [self._queue.get()]
            while not self._queue.empty():
                batch.append(self._queue.get())
            data = b"".join(data for data, _ in batch)
            if offset + len(data) > FILE_BYTES:
                offset = 0
            os.pwrite(self._file, data, offset)
            os.fdatasync(self._file)
            offset += len(data)
            self._token.run_sync_soon(_call_all, [done for _, done in batch])


def _call_all(callbacks: list[Callable[[], None]]) -> None:
    for callback in callbacks:
        callback()


class Proposal(NamedTuple):
    """A pending put and the caller that is waiting for it to commit."""

    key: str
    value: bytes
    caller: trio.lowlevel.Task | int
    """Who issued the put: either a waiting task in this process, or the index of the follower that forwarded it."""


class Leader:
    """The leader, which accepts puts."""

    def __init__(self, disk: Disk, followers: list[trio.SocketStream]) -> None:
        self._disk = disk
        self._followers = followers
        self._replica: dict[str, bytes] = {}
        self._proposed = Mailbox[Proposal]()
        self._outboxes = [Mailbox[bytes]() for _ in followers]
        # The number of the latest batch that each member has synced: the followers first, then the leader.
        self._synced = [0] * (len(followers) + 1)
        # The number of the latest batch that a majority has synced, and the proposals from all batches after that one.
        self._committed = 0
        self._uncommitted: deque[list[Proposal]] = deque()
        # For each follower, how many of the commands that it forwarded have been committed.
        self._answered = [0] * len(followers)

    async def put(self, key: str) -> None:
        """Set a key and wait until the write is synced on a majority and applied. Must not be cancelled."""
        self._proposed.put(Proposal(key, VALUE, trio.lowlevel.current_task()))
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)

    async def run(self) -> None:
        """Batch proposals, send them to the followers and count acknowledgements until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._batch)
            for number, stream in enumerate(self._followers):
                nursery.start_soon(_send, stream, self._outboxes[number])
                nursery.start_soon(self._receive, stream, number)

    async def _batch(self) -> None:
        number = 0
        while True:
            proposals = await self._proposed.take()
            parts: list[bytes] = []
            for key, value, _ in proposals:
                command = cbor2.dumps((_PUT, key, value))
                parts += (_COMMAND.pack(len(command), zlib.crc32(command)), command)
            body = b"".join(parts)
            number += 1
            self._uncommitted.append(proposals)
            for outbox in self._outboxes:
                outbox.put(_BATCH.pack(len(body), number, 0) + body)
            self._disk.submit(body, partial(self._on_synced, -1, number))

    async def _receive(self, stream: trio.SocketStream, follower: int) -> None:
        data = bytearray()
        number = 0
        async for chunk in stream:
            data += chunk
            while len(data) >= _ANSWER.size:
                number, length = _ANSWER.unpack_from(data)
                end = _ANSWER.size + length
                if len(data) < end:
                    break
                if length:
                    key, value = cbor2.loads(bytes(data[_ANSWER.size : end]))
                    self._proposed.put(Proposal(key, value, follower))
                del data[:end]
            self._on_synced(follower, number)

    def _on_synced(self, disk: int, number: int) -> None:
        """Record that all batches up to and including batch ``number`` have been synced to the given disk."""
        self._synced[disk] = number
        replica = self._replica
        majority = sorted(self._synced)[len(self._synced) // 2]
        answered = set()
        while self._committed < majority:
            self._committed += 1
            for key, value, caller in self._uncommitted.popleft():
                replica[key] = value
                if isinstance(caller, trio.lowlevel.Task):
                    trio.lowlevel.reschedule(caller)
                else:
                    self._answered[caller] += 1
                    answered.add(caller)
        for follower in answered:
            self._outboxes[follower].put(_BATCH.pack(0, 0, self._answered[follower]))


class Follower:
    """A follower, which keeps a replica and forwards its own puts to the leader."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._replica: dict[str, bytes] = {}
        self._outbox = Mailbox[bytes]()
        self._synced = 0
        # The tasks waiting for their puts to commit, in call order.
        self._waiting: deque[trio.lowlevel.Task] = deque()
        self._committed = 0

    async def put(self, key: str) -> None:
        """Forward a put to the leader and wait until it commits. See :meth:`Leader.put`."""
        command = cbor2.dumps((key, VALUE))
        self._outbox.put(_ANSWER.pack(self._synced, len(command)) + command)
        self._waiting.append(trio.lowlevel.current_task())
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)

    async def run(self, listener: trio.SocketListener) -> None:
        """Write, apply and acknowledge batches until the leader closes the connection."""
        async with await listener.accept() as stream, trio.open_nursery() as nursery:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            nursery.start_soon(_send, stream, self._outbox)
            data = bytearray()
            async for chunk in stream:
                data += chunk
                while len(data) >= _BATCH.size:
                    length, number, committed = _BATCH.unpack_from(data)
                    end = _BATCH.size + length
                    if len(data) < end:
                        break
                    body = bytes(data[_BATCH.size : end])
                    del data[:end]
                    if number:
                        self._disk.submit(body, partial(self._acknowledge, number))
                        _apply(self._replica, body)
                    while self._committed < committed:
                        self._committed += 1
                        trio.lowlevel.reschedule(self._waiting.popleft())
            nursery.cancel_scope.cancel()

    def _acknowledge(self, number: int) -> None:
        self._synced = number
        self._outbox.put(_ANSWER.pack(number, 0))


async def _send(stream: trio.SocketStream, outbox: Mailbox[bytes]) -> None:
    while True:
        await stream.send_all(b"".join(await outbox.take()))


def _apply(replica: dict[str, bytes], body: bytes) -> None:
    position = 0
    while position < len(body):
        length, _ = _COMMAND.unpack_from(body, position)
        position += _COMMAND.size
        _, key, value = cbor2.loads(body[position : position + length])
        replica[key] = value
        position += length


# -- the processes -----------------------------------------------------------------------------------------------------


def serve(pipe: Pipe, member: Member) -> None:
    """Run one pipeline member in a child process. The first member is always the leader."""
    run_child(_follow if member.name != min(member.addresses) else _lead, pipe, member)


async def _lead(pipe: Pipe, member: Member) -> None:
    leader = Leader(Disk(member.directory), [await _connect(address) for address in member.others])

    async def leads() -> bool:
        return True

    async with trio.open_nursery() as nursery:
        nursery.start_soon(leader.run)
        fill = partial(window, leader.put, 512, 60.0, keys=KEYS)
        await answer(pipe, {"leads": leads, "fill": fill, "put": partial(window, leader.put)})
        nursery.cancel_scope.cancel()


async def _connect(address: str) -> trio.SocketStream:
    host, _, port = address.rpartition(":")
    with trio.fail_after(START_TIMEOUT_S):
        while True:
            try:
                stream = await trio.open_tcp_stream(host, int(port))
            except OSError:  # the follower is not listening yet
                await trio.sleep(0.05)
            else:
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return stream


async def _follow(pipe: Pipe, member: Member) -> None:
    host, _, port = member.address.rpartition(":")
    (listener,) = await trio.open_tcp_listeners(int(port), host=host)
    follower = Follower(Disk(member.directory))

    async def leads() -> bool:
        return False

    async with trio.open_nursery() as nursery:
        nursery.start_soon(follower.run, listener)
        await answer(pipe, {"leads": leads, "put": partial(window, follower.put)})
        nursery.cancel_scope.cancel()
