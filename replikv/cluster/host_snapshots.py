"""Implements ``Cluster.snapshot`` for workers and guests, whose own peers have no disk.

The host's peer receives entries independently, so it may lag behind the caller. The caller polls its ``status`` until
it has caught up, and then calls ``snapshot``. The two calls share a connection, because a process that took over the
host's peer between them might have applied less.
"""

import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from replikv.control.async_client import CallError, open_client
from replikv.control.local import discard
from replikv.control.operations import Operations, call
from replikv.errors import ClusterClosedError, ReplikvError, StorageError
from replikv.machine.custom import MachineSnapshotError
from replikv.peer.peer import Peer
from replikv.process.logs import get_logger
from replikv.settings import Settings

if TYPE_CHECKING:
    from replikv.cluster.lifecycle import Lifecycle

__all__ = ["HostSnapshots"]

WRITE_TIMEOUT_S: Final = 120.0
"""How long to wait for a snapshot to be written. It only guards against a hung disk or process, so it is generous."""


@dataclass(slots=True)
class _Request:
    """One request to the host's peer, shared by the callers that arrive before it is sent."""

    index: int = 0
    done: trio.Event = field(default_factory=trio.Event)
    is_aborted: bool = True
    failure: MachineSnapshotError | None = None


class HostSnapshots:
    """Asks the host's peer for snapshots: directly while ``host`` runs in this process, or else through ``socket``."""

    def __init__(self, host: Lifecycle | None, socket: Path | None, settings: Settings) -> None:
        self._host = host
        self._socket = socket
        self._settings = settings
        self._sending = trio.Lock()
        self._next: _Request | None = None

    async def take(self, peer: Peer) -> None:
        """Wait until the host's snapshot covers all that ``peer`` knows to be committed, or log why it does not."""
        peer.check_open()
        peer.check_thread()
        request = self._next or _Request()
        request.index = peer.status().commit_index
        if self._next is None:
            peer.start_soon(partial(self._send, request, peer.node_id), "host snapshot")  # outlives a cancelled caller
            self._next = request
        await peer.snapshot()
        await request.done.wait()
        if request.failure is not None:
            raise request.failure
        if request.is_aborted:
            raise ClusterClosedError(f"{peer.node_id} was closed before the snapshot was taken")

    @trio.lowlevel.enable_ki_protection
    async def _send(self, request: _Request, node_id: str) -> None:
        try:
            async with self._sending:
                self._next = None
                reason = "the host's peer did not finish writing it in time; check its disk with 'replikv doctor'"
                with trio.move_on_after(self._settings.request_timeout_s + WRITE_TIMEOUT_S):
                    reason = await self._ask(request.index)
            if reason:
                get_logger("snapshots", node=node_id).warning("snapshot not confirmed", reason=reason)
            request.is_aborted = False
        except MachineSnapshotError as exc:
            request.failure = exc
        finally:
            request.done.set()

    async def _ask(self, index: int) -> str:
        """Request a snapshot that covers ``index``, retrying across takeovers. Return the reason if that fails.

        Only two processes are asked to write it, because the snapshot may be what stops them, for lack of memory, say.
        """
        timeout_s, pause_s = self._settings.request_timeout_s, self._settings.heartbeat_interval_s / 4
        problem, attempts = "is not responding", 0
        with trio.move_on_after(timeout_s) as waiting:
            while True:
                try:
                    async with self._connect() as ask:
                        while (await ask("status", {}))["applied_index"] < index:
                            problem = "has not caught up with this process"
                            await trio.sleep(pause_s)
                        waiting.deadline, attempts = math.inf, attempts + 1
                        await ask("snapshot", {})
                        return ""
                except MachineSnapshotError:
                    raise
                except Exception as exc:  # nothing else may escape, because it would stop this process's peer
                    if isinstance(exc, CallError) and exc.kind == MachineSnapshotError.__name__:
                        raise MachineSnapshotError(str(exc)) from None
                    if not _is_transient(exc):
                        return str(exc) or repr(exc)
                    problem = f"cannot be reached ({exc})"
                if attempts == 2:
                    return "the host's peer stopped twice while writing it; see the logs of this host's other workers"
                waiting.deadline = min(waiting.deadline, trio.current_time() + timeout_s)
                await trio.sleep(pause_s)
        return f"after {timeout_s:g} s, the host's peer {problem}; run 'replikv doctor' to find out why"

    @contextlib.asynccontextmanager
    async def _connect(self) -> AsyncGenerator[Callable[[str, dict[str, Any]], Awaitable[Any]]]:
        if self._host is not None and self._host.is_running:
            yield partial(call, Operations(self._host.runner.served, discard))
        elif self._socket is not None:
            async with open_client(self._socket) as client:
                yield client.call
        elif self._settings.control_socket:
            raise ReplikvError("this host has none of the cluster's data; take the snapshot on a member's host")
        else:
            raise ReplikvError("another process has the data, and cannot be asked; enable Settings.control_socket")


def _is_transient(error: Exception) -> bool:
    """Return whether an error may only mean that the host's peer is starting, or moving to another process."""
    if isinstance(error, CallError):
        return error.kind == ClusterClosedError.__name__
    return isinstance(error, OSError | ClusterClosedError) and not isinstance(error, StorageError)
