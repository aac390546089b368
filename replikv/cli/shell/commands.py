"""All commands of the shell."""

from __future__ import annotations

from collections.abc import Sequence

from replikv.cli.shell import holding, keys, members
from replikv.cli.shell.command import run
from replikv.cli.shell.jobs import jobs
from replikv.cli.shell.top import top

__all__ = ["run_shell"]

COMMANDS = {
    each.name or "": each
    for each in (
        keys.get,
        keys.put,
        keys.delete,
        keys.ls,
        keys.watch,
        holding.lock,
        holding.lead,
        jobs,
        members.status,
        members.members,
        members.doctor,
        top,
        members.member,
        members.transfer_leader,
        members.snapshot,
        members.backup,
    )
}


def run_shell(words: Sequence[str]) -> int:
    """Run the command that the first word names. Returns the exit code."""
    return run(COMMANDS, words)
