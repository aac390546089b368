"""The ``replikv restore`` command, which creates a new cluster from a backup."""

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from replikv.cli.escapes import echo, echo_lines
from replikv.cli.recover import bullet_list, parse_members, start_steps
from replikv.cluster.config import check_node_id
from replikv.errors import ConfigurationError
from replikv.offline.locations import allow_new_secret, cancel_restore, list_backups, restore_to_location
from replikv.offline.restore import Restored, check_backup, restore
from replikv.storage.backups import Backup
from replikv.storage.system_calls import user_id
from replikv.transport.addresses import parse_address

__all__ = ["add_restore", "checked_address", "leased_keys_note", "report"]

DESCRIPTION: Final = """\
Create a new cluster from the state in a backup. The cluster that wrote the backup may still be running.

To start with one member, restore the backup once; other peers then join with empty directories. To start with
several members, restore the same backup on each of their hosts, with the same --members.

If the cluster has a continuous backup location, use --location instead. Without BACKUP, it lists the backups in the
location. With BACKUP, it makes that backup the newest one, which the peers restore when they start without data.
Until they do, --cancel undoes that choice.

Only a cluster that has the secret of a location's owner restores from it, unless you pass --allow-new-secret.
"""


def add_restore(parser: argparse.ArgumentParser) -> None:
    """Add the description, arguments and handler of the ``restore`` subcommand to its parser."""
    parser.description = DESCRIPTION
    parser.add_argument(
        "backup", type=Path, nargs="?", metavar="BACKUP", help="a backup file, or a name that --location lists"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="verify and describe the backup without restoring it")
    mode.add_argument("--location", metavar="LOCATION", help="the cluster's backup location, as in REPLIKV_BACKUP")
    parser.add_argument(
        "--cancel", action="store_true", help="with --location, cancel a pending restore, so that backups resume"
    )
    parser.add_argument(
        "--allow-new-secret",
        action="store_true",
        help="with --location, let the next cluster restore from it and take it over, whatever its secret",
    )
    parser.add_argument(
        "--data-dir", type=Path, metavar="DIR", help="the new data directory, which must be missing or empty"
    )
    parser.add_argument("--node-id", metavar="ID", help="the node id of the peer")
    parser.add_argument("--address", metavar="HOST:PORT", help="the address that other members dial")
    parser.add_argument("--listen", metavar="HOST:PORT", help="the address to bind, if different from --address")
    parser.add_argument(
        "--members",
        nargs="+",
        action="extend",
        default=[],
        metavar="ID=ADDRESS",
        help="the initial voters, including this peer (default: only this peer)",
    )
    parser.add_argument(
        "--cluster-name",
        metavar="NAME",
        help="use a new name each time you restore the same backup with the same set of two or more members; with"
        " --location, the cluster's own name, if the location has several",
    )
    parser.set_defaults(run=run_restore)


def run_restore(options: argparse.Namespace) -> int:
    """Run the restore and return the exit code. Raise ReplikvError on failure."""
    if options.cancel and (options.location is None or options.backup is not None):
        raise ConfigurationError("--cancel needs --location, and takes no backup")
    if options.allow_new_secret and (options.location is None or options.cancel):
        raise ConfigurationError("--allow-new-secret needs --location, and cannot be combined with --cancel")
    if options.location is not None:
        return _run_in_location(options)
    if options.backup is None:
        raise ConfigurationError("name a backup file, or pass --location to list the backups in a location")
    if options.check:
        echo_lines(_format_backup(options.backup, check_backup(options.backup)))
        return 0
    if options.data_dir is None or options.node_id is None:
        raise ConfigurationError("--data-dir and --node-id are required; to only check the backup, add --check")
    members = _members(options.node_id, checked_address(options.address), options.members)
    restored = restore(
        options.backup,
        options.data_dir,
        options.node_id,
        members=members,
        listen=checked_address(options.listen, listening=True) or None,
        cluster_name=options.cluster_name or "",
    )
    echo_lines(report("RESTORED", restored))
    return 0


def _run_in_location(options: argparse.Namespace) -> int:
    if options.data_dir or options.node_id or options.address or options.listen or options.members:
        raise ConfigurationError("--location writes no data directory, so it combines only with --cluster-name")
    if options.cancel:
        cancel_restore(options.location, cluster_name=options.cluster_name)
        echo("The restore is cancelled. The peers keep their current data, and resume backups without a restart.")
        return 0
    if options.backup is None and options.allow_new_secret:
        allow_new_secret(options.location, cluster_name=options.cluster_name)
        echo("The next cluster that bootstraps restores the newest backup and takes the location over.")
        echo("This permission lasts for a day. To withdraw it, run this command with --cancel instead.")
        return 0
    if options.backup is None:
        if not (names := list_backups(options.location, cluster_name=options.cluster_name)):
            raise ConfigurationError("there are no backups: check --location and --cluster-name")
        for name in names:
            echo(name)
        return 0
    backup = restore_to_location(options.backup, options.location, cluster_name=options.cluster_name)
    if options.allow_new_secret:
        allow_new_secret(options.location, cluster_name=options.cluster_name)
    steps = [
        "Stop all peers. Until then, they keep their current data, and back it up to *.displaced.backup files.",
        "Move their data directories aside (a Deployment loses them anyway), and start the peers again.",
        "To keep the current data and resume backups instead, run this command with --cancel in place of the backup.",
        "To undo this after the restart, restore the previous backup and restart again. Nothing was deleted.",
    ]
    echo_lines(f"""\
READY TO RESTORE
    map         {backup.keys} keys as of {backup.created.isoformat(timespec="seconds")}

NEXT
{bullet_list(steps)}""")
    return 0


def checked_address(address: str | None, *, listening: bool = False) -> str:
    """Return the validated address, or an empty string if none was given. Raise ConfigurationError if it is invalid."""
    return str(parse_address(address, listening=listening)) if address else ""


def _members(node_id: str, address: str, args: Sequence[str]) -> dict[str, str]:
    """Return a mapping of node ids to addresses for the initial voters, including this peer."""
    members = {name: given or "" for name, given in parse_members(args).items()} if args else {node_id: address}
    for name in (node_id, *members):
        check_node_id(name)
    known = members.get(node_id)
    if address and known not in {None, "", address}:
        raise ConfigurationError(f"--address {address} contradicts --members, where {node_id!r} is at {known}")
    return members | ({node_id: address} if known == "" else {})


def _format_backup(path: Path, backup: Backup) -> str:
    machine = "with" if backup.machine else "without"
    return f"""\
{path} is intact.

    cluster     {backup.cluster_id}
    written by  {backup.node_id}, at {backup.created.isoformat(timespec="seconds")}
    map         {backup.keys} keys at revision {backup.revision}
    contents    {machine} an application state machine"""


def leased_keys_note(keys: int, *, with_ttl: bool = False) -> str:
    """Return the note about leased keys that were omitted from an export or import."""
    what = "1 key with a lease was" if keys == 1 else f"{keys} keys with a lease were"
    also = "keys on a granted lease of a minute or less" if with_ttl else "any keys with a TTL"
    return f"{what} left out (locks, leaderships, services, etc.), including {also}"


def report(what: str, restored: Restored) -> str:
    """Describe the new cluster and the next steps."""
    node_id, members = restored.node_id, restored.members.members
    leased = restored.leased_keys_left_out
    others = ", ".join(sorted(members.keys() - {node_id}))
    steps = []
    if user_id() == 0 and (restored.directory / "wal").stat().st_uid == 0:
        steps += [f"If the peer runs as a user other than root, first run: chown -R USER {restored.directory}"]
    steps += start_steps(node_id, restored.directory)
    if others:
        steps += [
            f"Restore the same backup for {others}, with the same --members, and start them the same way.",
            f"The cluster accepts writes once a majority of the members is running, including {min(members)}.",
        ]
    elif restored.address:
        steps += [f"Other peers join with node_id, address, an empty data_dir, and join=[{restored.address!r}]."]
    else:
        steps += ["Other peers can join only if this one has an address. To set one, start it with address=."]
    if node_id in restored.members.voters:
        continued, at = f"at {restored.revision + 1}", f" at revision {restored.revision}"
    else:
        continued, at = f"from those of {min(members)}", ""
    steps += [f"Revisions continue {continued}. Watching from an older revision raises CompactedError."]
    return f"""\
{what}
    cluster     {restored.cluster_id}
    voters      {", ".join(f"{name} at {one.address or 'no address'}" for name, one in sorted(members.items()))}
    map         {restored.keys} keys{at}{f"; {leased_keys_note(leased)}" if leased else ""}

NEXT
{bullet_list(steps)}"""
