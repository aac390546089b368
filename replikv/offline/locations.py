"""List the backups in a continuous backup location, and choose the one that the next cluster starts from.

When a cluster bootstraps, one member restores the newest backup and sends it to the others. Writes and ``ready()`` wait
until a majority of the initial members, or every voter, has received it. If that member loses its disk before then,
``doctor()`` tells you to start all peers empty again.

A cluster restores a backup that was written under a different ``Settings.cluster_name`` only if the location has none
under its own name, as after a rename. It reports that in ``doctor()``.

If the newest backup's writer required a configured secret, only a cluster that has that secret restores it, unless
:func:`allow_new_secret` was called. A custom transport's secret counts only if it is a ``TcpTransport``.

The cluster warns that writes may be missing unless the backup is marked as final, which happens in a graceful shutdown.
If voters restart without the peer that wrote that backup noticing, and are lost before they write a backup of their
own, the mark remains. Their writes are then missing without a warning.

So that no revision or fencing token is reused, the restored cluster skips at least ten billion revisions. If the
location has no record of earlier clusters, it continues from the Unix time in microseconds instead.

All functions are blocking and need no event loop.
"""

import contextlib
import dataclasses
import os
import uuid
from collections.abc import Iterable
from datetime import UTC

from replikv.errors import ConfigurationError, CorruptionError, StorageError
from replikv.introspection.dates import datetime
from replikv.offline.restore import read_backup, read_state
from replikv.storage.backups import Backup, BackupWriter
from replikv.storage.fingerprints import Fingerprints
from replikv.storage.generations import CHOSEN_PREFIX, Generation, Listing, Permit, hash_name, labels_in, newest_backup
from replikv.storage.locations import BackupLocation

__all__ = ["allow_new_secret", "cancel_restore", "list_backups", "restore_to_location"]


def list_backups(location: str | os.PathLike[str], *, cluster_name: str | None = None) -> list[str]:
    """Return the file names of the backups in a location, oldest first. Each name has its time in UTC.

    Names that end with ``.displaced.backup`` are from a cluster that no longer owned the location.

    See :func:`restore_to_location` for the arguments.
    """
    return _backup_names(BackupLocation(location), cluster_name)


def restore_to_location(
    backup: str | os.PathLike[str], location: str | os.PathLike[str], *, cluster_name: str | None = None
) -> Backup:
    """Make a backup the newest one in a location, so that the next cluster to bootstrap starts from it.

    This verifies the backup and writes a copy whose revisions continue above all those used so far. Nothing is deleted.
    A cluster that is still running keeps its data but no longer owns the location. Stop all of its peers, move their
    data directories aside and start them again, or call :func:`cancel_restore`.

    The new cluster needs the secret of the location's current owner, whichever secret the chosen backup's writer had.

    Args:
        backup: a name from :func:`list_backups`, or the path of a backup file.
        location: the cluster's ``backup=``.
        cluster_name: the cluster's ``Settings.cluster_name``. Needed only if the location has several.

    Returns:
        The metadata of the copy.

    Raises:
        CorruptionError: the backup is corrupt. Nothing was written.
        ConfigurationError: the location is invalid, or ``cluster_name`` is needed.
        StorageError: the backup or the location cannot be accessed.
    """
    target, origin = BackupLocation(location), CHOSEN_PREFIX + uuid.uuid4().hex[len(CHOSEN_PREFIX) :]
    if (name := os.fspath(backup)) in _backup_names(target, cluster_name):
        with target.read(name) as reader:
            metadata, state = reader.backup, read_state(reader)
    else:
        metadata, state = read_backup(backup)
    listing = _list(target, cluster_name, origin)  # the cluster may have moved on while the backup was being read
    state.advance(listing.next_position(state.position) - state.position)
    written = Generation.now(listing.next_epoch, origin, state.position)
    fingerprints, permits = _protection_of_owner(target, listing)
    for permit in permits:  # it expires when it would have anyway
        target.touch(Permit(written.epoch + 1, origin, permit.created).name)
    if listing.name_hash:
        target.touch(listing.label(written.epoch, written.position).name)
    metadata = dataclasses.replace(metadata, revision=state.keyspace.revision)
    _write(target, written, metadata, fingerprints, state.snapshot(history=False))
    return metadata


def allow_new_secret(location: str | os.PathLike[str], *, cluster_name: str | None = None) -> None:
    """Let the next cluster that bootstraps restore the newest backup and take the location over, whatever its secret.

    A bootstrap that is waiting continues at once. Until one does, the current owner keeps writing its backups. The
    permission ends when it has been used, after a day, or with :func:`cancel_restore`.

    Raises:
        ConfigurationError: the location is invalid or has no backup, or ``cluster_name`` is needed.
        StorageError: the location cannot be accessed.
    """
    target = BackupLocation(location)
    listing = _list(target, cluster_name, "")
    if (newest := listing.to_restore()) is None:
        raise ConfigurationError(f"{target.name} has no backup, so any cluster may use it: check the location")
    target.touch(Permit(listing.next_epoch, newest.origin, datetime.now(UTC)).name)


def cancel_restore(location: str | os.PathLike[str], *, cluster_name: str | None = None) -> None:
    """Undo :func:`restore_to_location` and :func:`allow_new_secret` before any cluster has started from the backup.

    This deletes only the files that were written for the restore. A running cluster then resumes its backups. The
    last one that it wrote in the meantime becomes the newest backup, in case the cluster has already stopped.

    Raises:
        ConfigurationError: no restore is pending, the location has no other backup, or ``cluster_name`` is needed.
        StorageError: the location cannot be accessed.
    """
    target = BackupLocation(location)
    listing = _list(target, cluster_name, "")
    pending = listing.pending
    # Removing the copies makes the backup before them the newest again, so its permits have to go too.
    restorable = [listing.to_restore(), *pending, newest_backup(listing.own[: -len(pending) or None])]
    permits = {permit.name for backup in filter(None, restorable) for permit in listing.permits(backup)}
    for name in sorted(permits):
        target.remove(name)
    if not pending:
        if permits:
            return
        raise ConfigurationError(
            f"no restore is pending in {target.name}; if the peers have already started from the chosen backup, go"
            " back by restoring the last backup from before that"
        )
    if (resumed := newest_backup(listing.own[: -len(pending)])) is None:
        raise ConfigurationError(
            f"{target.name} has no other backup, so this may be the only copy of the data; to cancel the restore,"
            f" move {', '.join(each.name for each in pending)} out of the location"
        )
    owner = listing.own[-len(pending) - 1]
    later = newest_backup(each for each in listing.displaced if each[:2] == owner[:2])
    if later is not None and later[:3] > resumed[:3]:
        try:
            _reinstate(target, later)
        except CorruptionError as exc:
            raise StorageError(
                f"{later.name} has the cluster's latest writes, but is corrupt; move it out of {target.name}, and"
                " cancel the restore again"
            ) from exc
    # Oldest first, so that an interruption does not change the choice. The labels stay, to keep revisions increasing.
    for copy in pending:
        target.remove(copy.name)


def _backup_names(location: BackupLocation, cluster_name: str | None) -> list[str]:
    listing = _list(location, cluster_name, "")
    return [each.name for each in sorted(listing.own + listing.displaced) if each.position]


def _protection_of_owner(location: BackupLocation, listing: Listing) -> tuple[Fingerprints | None, list[Permit]]:
    """Return the fingerprints in the newest header that is intact, and the permits that let a bootstrap ignore them."""
    for backup in (each for each in reversed(listing.own) if each.position):
        with contextlib.suppress(CorruptionError):
            return location.fingerprints(backup.name), listing.permits(backup)
    return None, []


def _reinstate(location: BackupLocation, displaced: Generation) -> None:
    """Copy a displaced backup to the name of an ordinary one."""
    fingerprints = location.fingerprints(displaced.name)
    with location.read(displaced.name) as reader:
        _write(location, displaced._replace(is_displaced=False), reader.backup, fingerprints, reader.chunks())


def _write(
    location: BackupLocation,
    generation: Generation,
    metadata: Backup,
    fingerprints: Fingerprints | None,
    chunks: Iterable[bytes],
) -> None:
    writer = BackupWriter(location.files, location.path / generation.name, metadata, fingerprints)
    try:
        for chunk in chunks:
            writer.write([chunk])
        writer.commit()
    finally:
        writer.abort()


def _list(location: BackupLocation, cluster_name: str | None, origin: str) -> Listing:
    names = location.names()
    hashes = {label.name_hash for label in labels_in(names)} if cluster_name is None else {hash_name(cluster_name)}
    if len(hashes) > 1:
        raise ConfigurationError(
            f"{location.name} has backups under several values of cluster_name: pass the one that your cluster uses"
            " (--cluster-name), even if it is empty"
        )
    return Listing(names, max(hashes, default=""), origin)
