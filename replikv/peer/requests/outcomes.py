"""The outcome of a command, settled by a SEAL: it returns the result, or prevents that the command is ever applied.

A seal does not belong to a session and has no sequence number. So any peer that knows the token can send one, also a
peer without a session, and a second seal changes nothing. A random number in the seal identifies its answer. So a seal
that may have been lost is sent again, as proposals are, and replicas need not remember which seals they have answered.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from replikv.errors import OutcomeUnknownError, UnavailableError
from replikv.machine.envelope import HEADER, CommandKind, Envelope, ResultStatus
from replikv.process.results import Raised, Returned, resume

__all__ = ["Outcome", "Seals", "outcome_of"]

SEALS_PER_BATCH: Final = 1024
"""A batch of seals takes 45 kB, far less than the largest entry."""

NONCE_BIT: Final = 1 << 62
"""Set in the random number of every seal: no sequence number of a session grows so large."""


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a command. True when the command was applied."""

    applied: bool
    """Whether it took effect. If not, it never will."""
    result: bytes = b""
    """If it was applied: what ``propose`` would have returned; for a command of the map, the bytes of its result, as
    described in ``docs/format.md``."""
    reason: str = ""
    """If it was not applied: why."""

    def __bool__(self) -> bool:
        return self.applied


def outcome_of(token: tuple[int, int], answer: bytes) -> Outcome:
    """The outcome in the answer to a seal.

    Raises:
        OutcomeUnknownError: the outcome is not known any more.
        UnavailableError: the outcome is not known yet.
    """
    session, sequence = token
    status = answer[0]
    if status == ResultStatus.OK:
        return Outcome(True, answer[1:])
    if status == ResultStatus.SEALED:
        return Outcome(False, reason="it was not applied before this call, and never will be")
    if status == ResultStatus.UNKNOWN_SESSION:
        raise OutcomeUnknownError(
            f"it is not known any more whether command {sequence} was applied: its session {session} does not exist, or"
            " was evicted for newer ones (Settings.sessions_max); it will not be applied from now on: read the keys"
            " that it was to change",
            token,
        )
    if status == ResultStatus.STALE:
        raise OutcomeUnknownError(
            f"it is not known any more whether command {sequence} of session {session} was applied: its peer has"
            " received the result, or has sent many commands since; it will not be applied from now on: read the keys"
            " that it was to change",
            token,
        )
    if status == ResultStatus.BEYOND_WINDOW:
        raise UnavailableError(
            f"command {sequence} is far ahead of the commands that its session {session} has sent, so its outcome"
            " cannot be settled yet: check the token, or ask again later"
        )
    # Any other status is the answer to the command itself: all replicas have read and refused it.
    return Outcome(False, reason=answer[1:].decode(errors="replace") or ResultStatus(status).name)


class Seal:
    """A task that waits for the outcome of one command."""

    __slots__ = ("deadline", "sent_ticks", "task", "token")

    def __init__(self, token: tuple[int, int], task: trio.lowlevel.Task, deadline: float) -> None:
        self.token = token
        self.task = task
        self.deadline = deadline
        # The tick of the last proposal; None while it waits to be proposed.
        self.sent_ticks: int | None = None


class Seals:
    """The seals of this peer that have no answer yet. A task waits for each."""

    def __init__(self, randomness: random.Random) -> None:
        self._random = randomness
        # Random number -> seal. Removed when its task has the answer, or is cancelled.
        self._seals: dict[int, Seal] = {}

    def __len__(self) -> int:
        return len(self._seals)

    async def submit(self, token: tuple[int, int], deadline: float) -> bytes:
        """Seal that command, and return the answer. The caller must wake the driver before.

        A cancelled call may settle the command all the same.
        """
        seal = Seal(token, trio.lowlevel.current_task(), deadline)
        nonce = NONCE_BIT | self._random.getrandbits(62)
        self._seals[nonce] = seal

        def abort(_: object) -> trio.lowlevel.Abort:
            self._seals.pop(nonce, None)
            return trio.lowlevel.Abort.SUCCEEDED

        answer: bytes = await trio.lowlevel.wait_task_rescheduled(abort)
        return answer

    @property
    def waiting(self) -> bool:
        """Whether some seals wait to be proposed. O(seals)."""
        return any(seal.sent_ticks is None for seal in self._seals.values())

    def take(self, now_ticks: int, session: int, low: int) -> tuple[list[int], list[bytes]]:
        """The seals to propose now: their numbers, and their commands. ``low`` is the mark of the own ``session``."""
        nonces: list[int] = []
        commands: list[bytes] = []
        for nonce, seal in self._seals.items():
            if seal.sent_ticks is None:
                seal.sent_ticks = now_ticks
                owner, target = seal.token
                watermark = low if owner == session else 0
                nonces.append(nonce)
                commands.append(Envelope(CommandKind.SEAL, owner, nonce, watermark, target.to_bytes(8)).encode())
                if len(nonces) == SEALS_PER_BATCH:
                    break
        return nonces, commands

    def requeue(self, nonces: Iterable[int]) -> None:
        """These seals were not proposed: propose them again."""
        for nonce in nonces:
            if nonce in self._seals:
                self._seals[nonce].sent_ticks = None

    def retry_all(self) -> None:
        """All seals under way may be lost: propose them again."""
        self.requeue(self._seals)

    def retry_overdue(self, before_ticks: int) -> None:
        """Propose again the seals that were proposed before that tick and have no answer yet."""
        for seal in self._seals.values():
            if seal.sent_ticks is not None and seal.sent_ticks < before_ticks:
                seal.sent_ticks = None

    def applied(self, commands: Sequence[bytes], results: Sequence[bytes]) -> None:
        """The replica has applied these commands of the log."""
        for command, result in zip(commands, results, strict=True):
            if len(command) >= HEADER.size and command[1] == CommandKind.SEAL:
                seal = self._seals.pop(HEADER.unpack_from(command)[4], None)
                if seal is not None:
                    resume(seal.task, Returned(result))

    def expire(self, now: float, error: Callable[[], Exception]) -> None:
        """Raise this error in the tasks whose deadline has passed."""
        for nonce in [nonce for nonce, seal in self._seals.items() if seal.deadline <= now]:
            resume(self._seals.pop(nonce).task, Raised(error()))
