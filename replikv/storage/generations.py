"""The naming scheme for the files in a backup location (a directory or URL).

The file names alone determine which backup is the newest, which cluster owns the location, and which files are
obsolete.

A location belongs to one cluster at a time, for one *epoch*. A cluster restored from the location starts the next epoch
by writing an empty *claim* file. No file is ever overwritten, so peers can write concurrently without a lock.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple, Self

__all__ = ["Generation", "first_epoch", "generations_in", "newest_backup", "obsolete"]

EPOCHS_KEPT: Final = 3
"""The number of earlier epochs whose backups are retained. An epoch is a period in which one cluster owns the backup
location."""

ABANDONED_AFTER: Final = timedelta(days=1)
"""The age at which an unfinished upload is deleted."""

_TIME: Final = "%Y%m%dT%H%M%SZ"
_NAME: Final = re.compile(r"([0-9]{6,})-([0-9a-f]{32})-([0-9]{20})-([0-9]{8}T[0-9]{6}Z)\.(backup|claim)")
_UNFINISHED: Final = re.compile(r"(.+)\.[0-9a-f]{8}\.tmp")


class Generation(NamedTuple):
    """The parsed name of a backup file or a claim file.

    A claim file is an empty file that a cluster writes to take over a backup location.

    The generation that sorts last is the newest, and the cluster that wrote it owns the location. The creation time is
    used only to break ties.
    """

    epoch: int
    origin: str
    position: int
    """The number of commands that the replica had applied at the time of the backup, or 0 for a claim file."""
    created: datetime

    @classmethod
    def now(cls, epoch: int, origin: str, position: int = 0) -> Self:
        """Create a :class:`Generation` whose creation time is the current time."""
        return cls(epoch, origin, position, datetime.now(UTC).replace(microsecond=0))

    @property
    def name(self) -> str:
        """The file name. Sorting by file name gives the same order as sorting the :class:`Generation` tuples."""
        kind = "backup" if self.position else "claim"
        return f"{self.epoch:06}-{self.origin}-{self.position:020}-{self.created:{_TIME}}.{kind}"


def _parse(name: str) -> Generation | None:
    if (match := _NAME.fullmatch(name)) is None:
        return None
    try:
        created = datetime.strptime(match[4], _TIME).replace(tzinfo=UTC)
    except ValueError:
        return None
    generation = Generation(int(match[1]), match[2], int(match[3]), created)
    return generation if generation.name == name else None


def generations_in(names: Iterable[str]) -> list[Generation]:
    """Parse the names of backup and claim files, and return the results oldest first. Other names are ignored."""
    return sorted(filter(None, map(_parse, names)))


def newest_backup(generations: Iterable[Generation]) -> Generation | None:
    """Return the newest backup, which is the one to restore from, or None if there is no backup."""
    return max((each for each in generations if each.position), default=None)


def first_epoch(generations: Iterable[Generation], origin: str) -> int:
    """Return the first epoch in which a cluster wrote to the backup location.

    ``origin`` is the cluster's unique id. At least one item in ``generations`` must belong to that cluster.
    """
    return min(each.epoch for each in generations if each.origin == origin)


def obsolete(names: Sequence[str], written: Generation, kept: int) -> list[str]:
    """Return the files that a cluster should delete after writing a backup.

    An epoch is a period in which one cluster owns the backup location. The cluster prunes the backups from its own
    epoch, but keeps all the backups from an earlier epoch until ``EPOCHS_KEPT`` later epochs exist.
    """
    older = [each for each in generations_in(names) if each < written]
    own = [written, *(each for each in reversed(older) if each.position and each[:2] == written[:2])]
    keep = set(own[:kept])
    for period in ("%Y%m%d%H", "%Y%m%d"):
        last: dict[str, Generation] = {}
        for each in own:
            last.setdefault(each.created.strftime(period), each)
        keep.update(list(last.values())[:kept])
    earlier = sorted({each[:2] for each in older if each.position} - {written[:2]})[-EPOCHS_KEPT:]
    keep.update(each for each in older if each.position and each[:2] in earlier)
    abandoned = [
        name
        for name in names
        if (match := _UNFINISHED.fullmatch(name))
        and (begun := _parse(match[1]))
        and begun.created < written.created - ABANDONED_AFTER
    ]
    return [each.name for each in older if each not in keep] + abandoned
