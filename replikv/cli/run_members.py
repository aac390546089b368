"""The ``--members`` option of ``replikv run``."""

import contextlib
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from replikv.cli.arguments import read_address, split_members
from replikv.errors import ConfigurationError
from replikv.peer.membership.admission import cluster_id_of
from replikv.settings import Settings
from replikv.storage.disk import DiskStorage
from replikv.storage.meta import META_NAME
from replikv.transport.addresses import parse_address

__all__ = ["read_members"]


def read_members(given: Sequence[str] | Mapping[str, str], data_dir: Path, settings: Settings) -> dict[str, str]:
    """Return the node ids and addresses in a table, or in arguments such as ``"a=host:1, b=host:2"``.

    Earlier releases kept the space after a comma as part of the node id. Node ids are permanent, so a cluster that was
    bootstrapped that way keeps them. Raise ConfigurationError if a member is invalid.
    """
    if isinstance(given, Mapping):
        return {name: _address(name, address) for name, address in given.items()}
    members: dict[str, str] = {}
    literal: dict[str, str] = {}
    for member in split_members(",".join(given)):
        written, _, address = member.partition("=")
        name = written.strip()
        if name in members:
            raise ConfigurationError(f"{name!r} appears twice in --members; remove the duplicate")
        members[name] = literal[written] = _address(name, address)
    if literal == members or not _was_bootstrapped_with(literal, data_dir, settings):
        return members
    print(
        f"replikv run: the cluster in {data_dir} has node ids with spaces, {sorted(literal)}, so they stay in use;"
        " remove the members option to silence this warning",
        file=sys.stderr,
    )
    return literal


def _address(name: str, address: str) -> str:
    if re.search("[:@]", name):  # this may be part of a URL with a password
        if not address:
            raise ConfigurationError("--members has an entry without a node id: write each member as ID=HOST:PORT")
        return str(parse_address(read_address("each address in --members", address)))
    if not address:
        raise ConfigurationError(f"--members has no address for {name!r}: write {name}=HOST:PORT")
    return str(parse_address(read_address(f"the address of {name!r} in --members", address)))


def _was_bootstrapped_with(members: Mapping[str, str], data_dir: Path, settings: Settings) -> bool:
    """Return whether the directory belongs to a cluster that has run with the node ids that have spaces."""
    if not (data_dir / META_NAME).exists():
        return False
    storage = DiskStorage(
        data_dir,
        segment_bytes=settings.wal_segment_bytes,
        snapshots_kept=settings.snapshots_kept,
        prepare_ahead=False,
        control_socket=settings.control_socket,
    )
    with contextlib.closing(storage):
        if storage.identity is None or storage.unused:
            return False
        recorded = {storage.identity.node_id, *storage.image.snapshot().membership.ids}
        return storage.identity.cluster_id == cluster_id_of(members, settings.cluster_name) or any(
            name != name.strip() for name in recorded & members.keys()
        )
