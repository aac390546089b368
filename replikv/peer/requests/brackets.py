"""Two map commands that are applied directly before and after another command."""

from replikv.machine.envelope import CommandKind, pack_header
from replikv.peer.network.sizes import ALWAYS_ACCEPTED_BYTES
from replikv.settings import Settings

__all__ = ["Bracket"]


class Bracket:
    """A pair of map commands that accompany a proposal, and whose results are ignored.

    Invariant: wherever they appear in the log, the proposal's command is the only one between them. The three are
    packed into one batch, and a batch is never split.

    They have no session. Every retry of the proposal therefore executes them again, and they are executed even if the
    proposal's command is a duplicate or is rejected. They may also be left out altogether.
    """

    __slots__ = ("after", "before", "size")

    def __init__(self, before: bytes, after: bytes) -> None:
        """Pack two payloads in log entry format."""
        self.before = pack_header(len(before), CommandKind.MAP, 0, 0, 0) + before
        self.after = pack_header(len(after), CommandKind.MAP, 0, 0, 0) + after
        self.size = len(self.before) + len(self.after)

    def fits(self, payload: bytes, settings: Settings) -> bool:
        """Return whether the bracket and this payload are together no larger than a command that any member accepts."""
        return self.size + len(payload) <= min(ALWAYS_ACCEPTED_BYTES, settings.command_bytes_max)
