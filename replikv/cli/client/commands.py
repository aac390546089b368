"""The registry of client commands."""

from collections.abc import Sequence

from replikv.cli.client import keys, locks, members
from replikv.cli.client.backup import backup
from replikv.cli.client.check import check
from replikv.cli.client.command import run
from replikv.cli.client.jobs import jobs
from replikv.cli.client.services import services
from replikv.cli.client.settings import settings
from replikv.cli.client.top import top

__all__ = ["run_client_command"]

COMMANDS = {
    each.name or "": each
    for each in (
        keys.get,
        keys.put,
        keys.delete,
        keys.ls,
        keys.watch,
        locks.lock,
        locks.lead,
        settings,
        check,
        jobs,
        services,
        members.status,
        members.members,
        members.doctor,
        top,
        members.member,
        members.transfer_leader,
        members.snapshot,
        backup,
    )
}


def run_client_command(args: Sequence[str]) -> int:
    """Run the client command named by the first argument and return its exit code."""
    return run(COMMANDS, args)
