"""The ``replikv verify`` command, which checks a data directory and explains any corruption."""

import argparse
from pathlib import Path
from typing import Final

from replikv.cli.escapes import echo, echo_lines
from replikv.cli.recover import bullet_list
from replikv.errors import CorruptionError, ReplikvError
from replikv.storage.verification import SegmentReport, SnapshotReport, Verification, verify

__all__ = ["add_verify"]

DESCRIPTION: Final = """\
Check all files in a stopped peer's data directory and report any damage.

The command is read-only and needs no write permission. The exit code is 0 if the directory is intact, 1 if it is
damaged, and 2 if it cannot be checked, for example because it is in use. A torn write (one interrupted by a crash) does
not count as damage: it was never acknowledged, and the next start removes it.
"""

TORN: Final = (
    "The last write was interrupted, and only some of its sectors reached the disk. It was never acknowledged, because"
    " writes are acknowledged only after fsync. The next start removes it. No action is needed."
)

META_LOST: Final = (
    "The file 'meta' is missing. No data is lost, because the next start rebuilds it from the log. Pass listen= on that"
    " start if it differs from the address. Find out what deleted the file, for example a cleanup job."
)

DAMAGED: Final = """\
Data changed after it was synced to disk. Either a disk, controller or memory failed, or the files were edited.
This was not caused by an interrupted write, which leaves a different pattern.
The damaged entries may have been acknowledged, so the peer refuses to start rather than drop or guess at them.
""".splitlines()

OLD_SNAPSHOT_DAMAGED: Final = (
    "Only an older snapshot is damaged, and the peer does not need it. The peer can start, and a later snapshot will"
    " replace the damaged one. However, data changed after it was synced, so check the disk."
)

ADVICE: Final = """\
Check the disk and the kernel log, because the damage may happen again.
If a majority is running without this peer, remove the peer, move DIR away, and let it rejoin. Nothing is lost.
Otherwise, as on a single host, keep DIR: it may hold the only copy of the data.
Do not restore an older copy of the directory, because it lacks votes and entries that the peer has since acknowledged.
If a majority is permanently lost, run `replikv recover` on an intact survivor, or use `replikv restore`.
""".splitlines()


def add_verify(parser: argparse.ArgumentParser) -> None:
    """Add the description, arguments and handler of the ``verify`` subcommand to its parser."""
    parser.description = DESCRIPTION
    parser.add_argument("directory", type=Path, metavar="DIR", help="the data_dir of a peer that is not running")
    parser.set_defaults(run=run_verify)


def run_verify(options: argparse.Namespace) -> int:
    """Verify the directory and return the exit code: 0 if it is intact, 1 if damaged, or 2 if unreadable."""
    try:
        result = verify(options.directory)
    except ReplikvError as exc:
        echo(f"replikv verify: {exc}", err=True)
        return 2
    echo_lines(_format_report(result))
    return 1 if result.damage else 0


def _format_report(result: Verification) -> str:
    sections = [_summary(result)]
    if result.segments:
        sections.append("SEGMENTS\n" + "\n".join(map(_segment, result.segments)))
    if result.snapshots:
        sections.append("SNAPSHOTS\n" + "\n".join(map(_snapshot, result.snapshots)))
    if result.unfinished:
        names = (f"    {path.relative_to(result.directory)}" for path in result.unfinished)
        sections.append("UNFINISHED, removed by the next start\n" + "\n".join(names))
    if result.meta_lost:
        sections.append("MISSING\n" + bullet_list([META_LOST]))
    if result.torn is not None:
        torn = result.torn
        where = f"{torn.path}, starting at byte {torn.offset}, at most {torn.bytes} bytes."
        sections.append("TORN\n" + bullet_list([where, TORN]))
    if result.damage:
        sections.append("DAMAGED\n" + bullet_list(map(_damage_location, result.damage)))
        sections.append("WHAT IT MEANS\n" + bullet_list([OLD_SNAPSHOT_DAMAGED] if result.can_start else DAMAGED))
        sections.append("WHAT TO DO\n" + bullet_list(ADVICE[:1] if result.can_start else ADVICE))
    sections.append(_verdict(result))
    return "\n\n".join(sections)


def _summary(result: Verification) -> str:
    identity, recovered = result.identity, result.recovered
    if identity is None:
        known = f" A peer began joining with incarnation {result.incarnation}." if result.incarnation else ""
        what = "has no readable meta file" if result.damage else "does not belong to a peer yet"
        return f"{result.directory} {what}.{known}"
    lines = [
        f"{result.directory} is the directory of {identity.node_id!r}.",
        "",
        f"    cluster     {identity.cluster_id}",
        f"    incarnation {identity.incarnation}",
        f"    address     {identity.address or 'none'}, listening at {identity.listen or 'none'}",
    ]
    if recovered is not None:
        term, vote, commit = recovered.hard_state
        snapshot, following = recovered.snapshot, recovered.following
        log = f"entries {following[0].index} to {following[-1].index}" if following else "no entries"
        lines += [
            f"    term        {term}, {f'voted for {vote!r}' if vote else 'no vote'}",
            f"    committed   at least up to index {commit}",
            f"    snapshot    {f'at index {snapshot.index}, term {snapshot.term}' if snapshot.index else 'none'}",
            f"    log         {log} after it",
        ]
    return "\n".join(lines)


def _segment(result: SegmentReport) -> str:
    if not result.used_bytes:
        return f"    {result.path.name}  {result.bytes} bytes, unreadable"
    last = f" up to index {result.last_index}" if result.entries else ""
    frames, entries = _count(result.frames, "frame"), _count(result.entries, "entry", "entries")
    return f"    {result.path.name}  {frames}, {entries}{last}, {result.used_bytes} of {result.bytes} bytes"


def _snapshot(result: SnapshotReport) -> str:
    if result.metadata is None:
        return f"    {result.path.name}  unreadable"
    index, term, membership = result.metadata
    chunks, members = _count(result.chunks, "chunk"), _count(len(membership.members), "member")
    return f"    {result.path.name}  index {index}, term {term}, {members}, {chunks}, {result.chunk_bytes} bytes"


def _damage_location(error: CorruptionError) -> str:
    """Return the error's first sentence, which describes the corruption and its location but omits the advice."""
    before, path, after = str(error).partition(error.file)  # a full stop in the path does not end the sentence
    return before + path + after.partition(". ")[0]


def _verdict(result: Verification) -> str:
    if result.damage:
        return "Damaged, but the peer can start." if result.can_start else "Damaged."
    return "Intact, except for an interrupted write." if result.torn else "Intact."


def _count(number: int, one: str, many: str = "") -> str:
    return f"{number} {one if number == 1 else many or one + 's'}"
