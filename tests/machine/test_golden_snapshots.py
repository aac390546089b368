"""Snapshots in every released format stay readable, and the latest is still written with the same bytes.

A golden file holds a snapshot's chunks in hexadecimal, one per line. Run this module as a script to create missing
golden files. It never overwrites existing ones.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from replikv.machine import commands
from replikv.machine.base import StateMachine
from replikv.machine.cluster_settings import Limits, Versions, encode_set_limits, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope
from replikv.machine.replica import Replica

GOLDEN = Path(__file__).parent / "golden"


class Lines(StateMachine):
    """Keeps its commands."""

    version = 2

    def __init__(self) -> None:
        self.lines: list[bytes] = []

    def apply(self, position: int, command: bytes) -> bytes:
        self.lines.append(command)
        return b"%d" % len(self.lines)

    def snapshot(self) -> Iterator[bytes]:
        return iter([line + b"\n" for line in self.lines])

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.lines = b"".join(chunks).splitlines()


def envelope(kind: int, payload: bytes, session: int = 0, sequence: int = 0, below: int = 0) -> bytes:
    return Envelope(kind, session, sequence, below, payload).encode()


FIRST = [
    envelope(CommandKind.REGISTER, b"a", sequence=77),
    envelope(CommandKind.MAP, commands.encode_put(b"a", b"\x01"), 1, 1, 1),
    envelope(CommandKind.MAP, commands.encode_update({b"b": b"\x61b", b"c": b"\xf6"}), 1, 2, 1),
    envelope(CommandKind.MAP, commands.encode_pop(b"b"), 1, 4, 2),
    envelope(CommandKind.SEAL, (5).to_bytes(8), 1),
    envelope(CommandKind.CUSTOM, b"line", 1, 6, 2),
    envelope(CommandKind.MAP, commands.encode_compact(1)),
    envelope(CommandKind.MAP, commands.encode_put(b"a", b"\x02")),
]
"""Sessions, results, a seal, a history of puts and deletes above a floor, a machine."""
SECOND = [
    *FIRST,
    envelope(CommandKind.CLUSTER, encode_upgrade(Versions(1, 2))),
    envelope(CommandKind.CLUSTER, encode_set_limits(Limits(1 << 30, 2_000_000, 65_536, 1024, 512))),
    envelope(CommandKind.MAP, commands.encode_grant(10_000), 1, 7, 2),
    envelope(CommandKind.MAP, commands.encode_grant(2_500), 1, 8, 2),
    envelope(CommandKind.MAP, commands.encode_revoke(1), 1, 9, 2),
    envelope(CommandKind.MAP, commands.encode_put(b"leased", b"\x03", 2), 1, 10, 2),
    envelope(CommandKind.MAP, commands.encode_attach(b"a", 2), 1, 11, 2),
]
"""Versions, limits, leases and what is attached to one."""
CHOSEN = [
    *SECOND,
    envelope(CommandKind.CLUSTER, encode_upgrade(Versions(2, 2))),
    envelope(CommandKind.MAP, commands.encode_grant_chosen(77, 10_000), 1, 12, 2),
    envelope(CommandKind.MAP, commands.encode_grant(5_000), 1, 13, 2),
    envelope(CommandKind.MAP, commands.encode_put(b"chosen", b"\x04", 77), 1, 14, 2),
]
"""A lease with a chosen id, and one that was granted after it."""
BATCHES = [
    *CHOSEN,
    envelope(CommandKind.CLUSTER, encode_upgrade(Versions(4, 2))),
    envelope(CommandKind.MAP, commands.encode_update({f"é{number}".encode(): b"\x01" for number in range(260)})),
    envelope(CommandKind.MAP, commands.encode_compact(100)),
    envelope(CommandKind.MAP, commands.encode_pop(b"c")),
    envelope(CommandKind.MAP, commands.encode_update({b"a": b"\x05", b"new": b"\x06"})),
]
"""A full batch and a partial one, with leases and non-ASCII keys, followed by a history."""
LOGS = {"format-1": FIRST, "format-2": SECOND, "chosen-leases": CHOSEN, "batches": BATCHES}


def made(log: list[bytes]) -> Replica:
    replica = Replica(Lines())
    replica.apply_many(log)
    return replica


def written(name: str) -> list[bytes]:
    return [bytes.fromhex(line) for line in (GOLDEN / f"snapshot-{name}.hex").read_text("ascii").splitlines()]


@pytest.mark.parametrize("name", LOGS)
def test_a_golden_snapshot_is_readable(name: str) -> None:
    """The restored replica has the whole state, and gives the same results to later commands."""
    restored, replica = Replica(Lines()), made(LOGS[name])
    restored.restore(written(name))
    assert replica.digest() == restored.digest()
    assert replica.cluster_settings.limits == restored.cluster_settings.limits
    more = [envelope(CommandKind.MAP, commands.encode_increment(b"a", b"\x05"), 1, number, 2) for number in range(80)]
    assert replica.apply_many(more) == restored.apply_many(more)
    assert replica.digest() == restored.digest()


@pytest.mark.parametrize("name", LOGS)
def test_a_golden_snapshot_is_rewritten_in_the_latest_format_without_loss(name: str) -> None:
    restored, again = Replica(Lines()), Replica(Lines())
    restored.restore(written(name))
    again.restore(restored.snapshot())
    assert list(made(LOGS[name]).snapshot()) == list(again.snapshot())


def test_written_snapshots_match_the_latest_golden_file() -> None:
    """This prevents accidental changes to the format."""
    assert written("batches") == list(made(BATCHES).snapshot())


if __name__ == "__main__":
    for name, log in LOGS.items():
        path = GOLDEN / f"snapshot-{name}.hex"
        if not path.exists():
            path.write_text("".join(f"{chunk.hex()}\n" for chunk in made(log).snapshot()), "ascii")
