"""The names of the files in a backup location, and what follows from them: the newest, the owner, the obsolete ones.

A location belongs to one cluster at a time, for one *epoch*. A cluster that is restored from it begins the next epoch
with an empty *claim* file. No file is ever overwritten, so peers need no lock to write side by side.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple, Self

__all__ = ["Generation", "first_epoch", "generations_in", "newest_backup", "obsolete"]

EPOCHS_KEPT: Final = 3
"""The backups of this many earlier epochs are left alone."""

ABANDONED_AFTER: Final = timedelta(days=1)
"""The age at which an unfinished upload is deleted."""

_TIME: Final = "%Y%m%dT%H%M%SZ"
_NAME: Final = re.compile(r"([0-9]{6,})-([0-9a-f]{32})-([0-9]{20})-([0-9]{8}T[0-9]{6}Z)\.(backup|claim)")
_UNFINISHED: Final = re.compile(r"(.+)\.[0-9a-f]{8}\.tmp")


class Generation(NamedTuple):
    """One file. The greatest is the newest, and its cluster owns the location; clocks only break ties."""

    epoch: int
    origin: str
    position: int
    """The replica's position; 0 for a claim."""
    created: datetime

    @classmethod
    def now(cls, epoch: int, origin: str, position: int = 0) -> Self:
        """A generation that is written now."""
        return cls(epoch, origin, position, datetime.now(UTC).replace(microsecond=0))

    @property
    def name(self) -> str:
        """Its file name. Names sort as generations do."""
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
    """The generations among these file names, oldest first. Other files are ignored."""
    return sorted(filter(None, map(_parse, names)))


def newest_backup(generations: Iterable[Generation]) -> Generation | None:
    """The generation to restore."""
    return max((each for each in generations if each.position), default=None)


def first_epoch(generations: Iterable[Generation], origin: str) -> int:
    """The epoch in which this cluster came to the location. It must have a generation there."""
    return min(each.epoch for each in generations if each.origin == origin)


def obsolete(names: Sequence[str], written: Generation, kept: int) -> list[str]:
    """The files that a cluster deletes after it has written a backup.

    It thins out the backups of its own epoch. Those of other epochs stay whole, until ``EPOCHS_KEPT`` later ones exist.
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
