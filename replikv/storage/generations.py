"""The files in a backup location (a directory or URL), and the rules that apply to them.

The file names alone determine which backup is the newest, and which cluster owns the location. No file is ever
overwritten, so peers can write concurrently without a lock.

*Ownership.* A cluster that is restored from the location starts the next *epoch* by writing an empty *claim* file.
Among the clusters with one ``cluster_name``, the one in the latest epoch owns the location, and the others never get it
back. Clusters with different names ignore each other's files. Each cluster records its name in an empty *label* file.
Layout 1 has no labels, so a cluster without one counts as having every name.

*Displaced backups.* A cluster that has lost the location, or is paused by a pending restore, gives its backups a suffix
of their own. They have no effect on ownership, and are restored only if the operator chooses one.

*Secrets.* Only a cluster with one of the secrets in the newest backup's header may restore it (``fingerprints.py``).
An empty *permit* file lifts that rule for one owner's backups, until a new cluster has written a backup.

*Numbering.* A new epoch starts above every revision that an earlier epoch may have used.
"""

import hashlib
import itertools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, timedelta
from typing import Final, NamedTuple, Self

from replikv.introspection.dates import datetime

__all__ = [
    "CHOSEN_PREFIX",
    "Generation",
    "Label",
    "Listing",
    "Permit",
    "generations_in",
    "hash_name",
    "labels_in",
    "newest_backup",
]

HOURS_KEPT: Final = 25
"""The number of hourly backups to keep: one for the current hour, and one for each of the 24 hours before it."""

RECENT_HISTORY: Final = ((5, 120), (60, 3600))
"""Pairs of an interval and an age, in seconds. Up to that age, the last backup of each interval is kept."""

DISPLACED_KEPT_FOR: Final = timedelta(days=1)
"""How long the owner leaves displaced backups alone. After that, it keeps only each cluster's last one."""

PERMIT_VALID_FOR: Final = timedelta(days=1)
"""Long enough for a deployment, without leaving a location open forever if the permit is never used."""

POSITIONS_PER_EPOCH: Final = 10_000_000_000
"""How far a cluster may get beyond its newest file. This leaves room for several quorum recoveries, each of which skips
a billion positions."""

POSITIONS_PER_S: Final = 1_000_000
"""More commands than a cluster can apply in a second. The Unix time multiplied by this fits in a double until 2255."""

ABANDONED_AFTER: Final = timedelta(days=1)
"""The age at which an unfinished upload is deleted."""

CHOSEN_PREFIX: Final = "0" * 16
"""The start of the origin under which ``replikv restore --location`` copies a backup. No cluster has such an origin."""

_TIME: Final = "%Y%m%dT%H%M%SZ"
_PREFIX: Final = r"([0-9]{6,})-([0-9a-f]{32})-([0-9]{20})-"
_NAME: Final = re.compile(_PREFIX + r"([0-9]{8}T[0-9]{6}Z)\.(backup|claim|displaced\.backup)")
_PERMIT: Final = re.compile(r"([0-9]{6,})-([0-9a-f]{32})-([0-9]{8}T[0-9]{6}Z)\.permit")
_LABEL: Final = re.compile(_PREFIX + r"([0-9a-f]{16})\.(label|stopped)")
_UNFINISHED: Final = re.compile(r"(.+)\.[0-9a-f]{8}\.tmp")


class Generation(NamedTuple):
    """The parsed name of a backup file or a claim file.

    The generation that sorts last is the newest. The creation time is used only to break ties.
    """

    epoch: int
    origin: str
    position: int
    """The number of commands that the replica had applied at the time of the backup, or 0 for a claim file."""
    created: datetime
    is_displaced: bool = False

    @classmethod
    def now(cls, epoch: int, origin: str, position: int = 0) -> Self:
        """Create a :class:`Generation` whose creation time is the current time."""
        return cls(epoch, origin, position, datetime.now(UTC).replace(microsecond=0))

    @property
    def name(self) -> str:
        """The file name. Sorting by file name gives the same order as sorting the :class:`Generation` tuples."""
        kind = "claim" if not self.position else "displaced.backup" if self.is_displaced else "backup"
        return f"{self.epoch:06}-{self.origin}-{self.position:020}-{self.created:{_TIME}}.{kind}"


class Label(NamedTuple):
    """The parsed name of a label file, which records a cluster's name and a position that the cluster has reached."""

    epoch: int
    origin: str
    position: int
    name_hash: str
    kind: str
    """``"stopped"`` if the cluster shut down gracefully at this position, and ``"label"`` otherwise."""

    @property
    def name(self) -> str:
        """The file name."""
        return f"{self.epoch:06}-{self.origin}-{self.position:020}-{self.name_hash}.{self.kind}"


class Permit(NamedTuple):
    """The parsed name of a permit file, which lets a cluster with any secret restore the backups of one origin."""

    epoch: int
    """The epoch that the next cluster was going to start when the permit was written."""
    origin: str
    created: datetime

    @property
    def name(self) -> str:
        """The file name."""
        return f"{self.epoch:06}-{self.origin}-{self.created:{_TIME}}.permit"


def _parse_time(text: str) -> datetime | None:
    try:
        return datetime.strptime(text, _TIME).replace(tzinfo=UTC)
    except ValueError:
        return None


def _parse(name: str) -> Generation | None:
    if (match := _NAME.fullmatch(name)) is None or (created := _parse_time(match[4])) is None:
        return None
    generation = Generation(int(match[1]), match[2], int(match[3]), created, match[5] == "displaced.backup")
    return generation if generation.name == name else None


def _parse_permit(name: str) -> Permit | None:
    if (match := _PERMIT.fullmatch(name)) is None or (created := _parse_time(match[3])) is None:
        return None
    return Permit(int(match[1]), match[2], created)


def generations_in(names: Iterable[str], *, displaced: bool = False) -> list[Generation]:
    """Parse the names of backups and claims, or else of displaced backups, and return the results oldest first."""
    return sorted(each for each in map(_parse, names) if each and each.is_displaced == displaced)


def labels_in(names: Iterable[str]) -> list[Label]:
    """Parse the names of label files. Other names are ignored."""
    matches = filter(None, map(_LABEL.fullmatch, names))
    return [Label(int(match[1]), match[2], int(match[3]), match[4], match[5]) for match in matches]


def hash_name(cluster_name: str) -> str:
    """Return the form in which a label stores a ``cluster_name``."""
    return hashlib.sha256(cluster_name.encode(errors="replace")).hexdigest()[:16]


def newest_backup(generations: Iterable[Generation]) -> Generation | None:
    """Return the newest backup, or None if there is no backup."""
    return max((each for each in generations if each.position), default=None)


class Listing:
    """A location's files, as seen by the cluster that has this name and origin (the cluster's unique id).

    If ``names`` is a mapping, its values are the sizes of the files in bytes.
    """

    def __init__(self, names: Sequence[str] | Mapping[str, int], name_hash: str, origin: str) -> None:
        self._names = names
        self._sizes = names if isinstance(names, Mapping) else {}
        self._origin = origin
        self.name_hash = name_hash
        parsed, self._labels = sorted(filter(None, map(_parse, names))), labels_in(names)
        self._generations = [each for each in parsed if not each.is_displaced]
        self._displaced = [each for each in parsed if each.is_displaced]
        labels = [each for each in self._labels if each.name_hash == name_hash]
        others = {each.origin for each in self._labels} - {origin, *(each.origin for each in labels)}
        self.own = [each for each in self._generations if each.origin not in others]
        """The backups and claims of the clusters with this name, oldest first."""
        self._foreign = [each for each in self._generations if each.origin in others]
        self.displaced = [each for each in self._displaced if each.origin not in others]
        """The displaced backups of the clusters with this name, oldest first."""
        self._permits = list(filter(None, map(_parse_permit, names)))
        self.has_label = any(each.origin == origin and each.kind == "label" for each in labels)
        """Whether this cluster has recorded its name."""
        self.stopped = [each.name for each in labels if each.kind == "stopped"]
        """The files which say that a cluster with this name shut down gracefully. A running cluster deletes them."""

    @property
    def is_shared(self) -> bool:
        """Whether a cluster with a different name has written a backup since the last one with this name."""
        own, foreign = ([each.created for each in part if each.position] for part in (self.own, self._foreign))
        return bool(foreign) and max(foreign) >= max(own or foreign)

    def label(self, epoch: int, position: int, kind: str = "label") -> Label:
        """Return a new label for this cluster."""
        return Label(epoch, self._origin, position, self.name_hash, kind)

    # -- restoring -----------------------------------------------------------------------------------------------------

    def to_restore(self) -> Generation | None:
        """Return the backup that a new cluster starts from.

        Another name's backup is used only if this name has none, as after a rename or in a copy of the location.
        """
        return newest_backup(self.own) or newest_backup(self._foreign)

    def permits(self, backup: Generation) -> list[Permit]:
        """Return the permits that let a cluster with any secret restore this backup now."""
        since = datetime.now(UTC) - PERMIT_VALID_FOR
        return [each for each in self._permits if each.origin == backup.origin and each.created > since]

    @property
    def pending(self) -> list[Generation]:
        """The copies from ``replikv restore --location`` that no cluster has started from yet, oldest first."""
        return sorted(itertools.takewhile(lambda each: each.origin.startswith(CHOSEN_PREFIX), reversed(self.own)))

    @property
    def is_paused(self) -> bool:
        """Whether only a pending restore keeps this cluster from writing."""
        return bool(self.pending) and all(each.origin == self._origin for each in self.own[: -len(self.pending)][-1:])

    def is_final(self, backup: Generation) -> bool:
        """Return whether the backup has every write, because its cluster shut down gracefully and had no successor."""
        stopped = [each[:3] for each in self._labels if each.kind == "stopped"]
        return backup[:3] in stopped and all(each.epoch <= backup.epoch for each in self.own)

    @property
    def next_epoch(self) -> int:
        """The epoch of a cluster that is restored now."""
        return 1 + max([0, *(each.epoch for each in self._generations), *(each.epoch for each in self._labels)])

    def next_position(self, restored: int) -> int:
        """Return the first position of a cluster that is restored now, from a backup at position ``restored``.

        A revision never exceeds its position, so the result is above every earlier fencing token, however old the
        backup is. Without labels, the location may have been emptied by hand, and only the clock gives a bound.
        """
        epoch = self.next_epoch
        backups = [each for each in self._generations + self._displaced if each.position]
        known = [each[:3] for each in backups] + [each[:3] for each in self._labels]
        bounds = [position + (epoch - since) * POSITIONS_PER_EPOCH for since, _, position in known]
        by_clock = 0 if self._labels else int(datetime.now(UTC).timestamp() * POSITIONS_PER_S)
        return max(restored + POSITIONS_PER_EPOCH, by_clock, *bounds)

    # -- writing -------------------------------------------------------------------------------------------------------

    def epoch_to_write(self) -> int | None:
        """Return the epoch in which this cluster writes backups, or None if another cluster owns the location."""
        if self.own and self.own[-1].origin == self._origin:
            return self.own[-1].epoch
        return None if newest_backup(self.own) else 1 + max((each.epoch for each in self._generations), default=0)

    def former_epoch(self) -> int | None:
        """Return the last epoch in which this cluster owned the location, or None if there is no trace of one."""
        files: list[Generation | Label] = [*self.own, *self.displaced, *self._labels]
        return max((each.epoch for each in files if each.origin == self._origin), default=None)

    def obsolete(self, written: Generation, kept: int, history_bytes: int) -> list[str]:
        """Return the files to delete after writing a backup, in the order in which to delete them.

        The owner thins out all the backups with its name, whichever cluster wrote them. A displaced cluster deletes
        nothing but its own displaced backups.
        """
        if written.is_displaced:
            older = [each for each in self.displaced if each.origin == self._origin and each < written]
            return [each.name for each in self._thinned(older, written, kept, history_bytes)]
        deleted = self._thinned([each for each in self.own if each < written], written, kept, history_bytes)
        last = _last_of_groups(self.displaced[::-1], lambda each: each.origin, kept)
        expired = [each for each in self.displaced if each.created < written.created - DISPLACED_KEPT_FOR]
        deleted += [each for each in expired if each not in last]
        remaining = {self._origin, *(each.origin for each in {*self._generations, *self._displaced} - {*deleted})}
        labels = [each for each in self._labels if each.origin not in remaining and each.epoch < written.epoch]
        permits = [
            each
            for each in self._permits
            if each.epoch <= written.epoch or each.created < written.created - PERMIT_VALID_FOR
        ]
        abandoned = [
            name
            for name in self._names
            if (match := _UNFINISHED.fullmatch(name))
            and (begun := _parse(match[1]))
            and begun.created < written.created - ABANDONED_AFTER
        ]
        files: list[Permit | Generation | Label] = [*permits, *deleted, *labels]
        return [*(each.name for each in files), *abandoned]

    def _thinned(self, older: list[Generation], written: Generation, kept: int, history_bytes: int) -> list[Generation]:
        """Return those of the ``older`` files that are no longer needed.

        Group the backups by file, by cluster, by hour and by day, and keep the newest backup in each of the most recent
        groups. Then add the recent history, newest first, as far as it fits into ``history_bytes``.
        """
        newest_first = [written, *(each for each in reversed(older) if each.position)]
        keep = {
            *newest_first[:kept],
            *_last_of_groups(newest_first, lambda each: each.origin, kept),
            *_last_of_groups(newest_first, _interval_of(3600), max(kept, HOURS_KEPT)),
            *_last_of_groups(newest_first, _interval_of(86_400), kept),
        }
        history: set[Generation] = set()
        for interval_s, age_s in RECENT_HISTORY:
            recent = [each for each in newest_first if each.created >= written.created - timedelta(seconds=age_s)]
            history.update(_last_of_groups(recent, _interval_of(interval_s), age_s // interval_s + 1))
        for each in sorted(history - keep, reverse=True):
            if (size := self._sizes.get(each.name, 0)) <= history_bytes:
                history_bytes -= size
                keep.add(each)
        return [each for each in older if each not in keep]


def _interval_of(length_s: int) -> Callable[[Generation], object]:
    return lambda backup: backup.created.timestamp() // length_s


def _last_of_groups(
    newest_first: Iterable[Generation], group_of: Callable[[Generation], object], count: int
) -> list[Generation]:
    """Return the newest backup in each of the ``count`` most recent groups."""
    newest: dict[object, Generation] = {}
    for each in newest_first:
        newest.setdefault(group_of(each), each)
    return list(newest.values())[:count]
