"""The ``replikv recover`` command, which shows what may be lost and then builds a new cluster from one survivor."""

import argparse
import sys
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from replikv.cli.arguments import split_members
from replikv.cli.escapes import echo, echo_lines
from replikv.errors import ConfigurationError
from replikv.offline.recover import Recovered, Recovery, Survivor
from replikv.raft.membership import Membership
from replikv.transport.addresses import parse_address

__all__ = ["add_recover", "bullet_list", "parse_members", "start_steps"]

WIDTH: Final = 100
_NO_ADDRESS: Final = "no address"

DESCRIPTION: Final = """\
Create a new cluster from one surviving peer's data, after a majority of the voters is permanently lost.

Writes that the lost peers acknowledged but the survivor never received are lost. Stop every process of
the old cluster first. If there are several survivors, recover the one whose log ends at the highest term,
breaking ties by the highest index. To see the term and index without changing anything, run the command
without --yes and without a terminal (</dev/null).
"""


def add_recover(parser: argparse.ArgumentParser) -> None:
    """Add the description, arguments and handler of the ``recover`` subcommand to its parser."""
    parser.description = DESCRIPTION
    parser.add_argument("directory", type=Path, metavar="DIR", help="the data_dir of the survivor")
    parser.add_argument(
        "--members",
        nargs="+",
        action="extend",
        required=True,
        metavar="ID[=ADDRESS]",
        help="all members of the new cluster, including the survivor; new and moved members need an address",
    )
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.set_defaults(run=run_recover)


def run_recover(options: argparse.Namespace) -> int:
    """Run the recovery and return the exit code. Raise ReplikvError on failure.

    The exit code is 0 on success, 1 if the user declined, and 2 if there is no terminal to ask for confirmation.
    """
    with Recovery(options.directory, parse_members(options.members)) as recovery:
        echo_lines(_format_plan(recovery.survivor, recovery.members))
        if not options.yes:
            if not sys.stdin.isatty():
                reason = "nothing was changed: there is no terminal to confirm on, and --yes was not given"
                echo(f"replikv recover: {reason}", err=True)
                return 2
            if not _confirmed():
                echo("Nothing was changed.")
                return 1
        echo_lines(_report(recovery.carry_out()))
    return 0


def parse_members(args: Iterable[str]) -> dict[str, str | None]:
    """Parse ``--members`` into a mapping of node ids to addresses (None if omitted), or raise ConfigurationError.

    Spaces around separators are ignored. Those at the start of an argument are kept, so that it can name a node id
    that begins with one.
    """
    members: dict[str, str | None] = {}
    for arg in args:
        for position, member in enumerate(split_members(arg)):
            name, equals, address = member.partition("=")
            node_id = name.strip() if position else name.rstrip()
            if "://" in node_id:  # not quoted, because it may contain a password
                raise ConfigurationError("--members has a URL instead of a node id: write each member as ID=HOST:PORT")
            if node_id in members:
                raise ConfigurationError(f"{node_id!r} appears twice in --members; remove the duplicate")
            members[node_id] = str(parse_address(address.strip())) if equals else None
    return members


def _confirmed() -> bool:
    try:
        echo("Type yes to continue: ", end="", flush=True)
        return input().strip().lower() == "yes"
    except EOFError, KeyboardInterrupt:
        echo()
        return False


def _format_plan(survivor: Survivor, members: Membership) -> str:
    """Describe the directory's contents, the effect of the recovery, and what may be lost."""
    node_id, old, others = survivor.node_id, survivor.members, sorted(members.learners)
    address = members.members[node_id].address or _NO_ADDRESS
    effects = [
        f"The data of {node_id!r} becomes a new cluster, in which {node_id!r}, at {address}, is the only voter.",
        f"{_names(others)} may join it, with empty directories." if others else "It has no other members.",
        "Peers of the old cluster cannot join it with their old data.",
    ]
    risks = [f"All writes that the old cluster acknowledged after index {survivor.last_index} are lost."]
    if survivor.uncertain:
        risks += [
            f"{survivor.uncertain} entries (index {survivor.commit_index + 1} onwards) are not known to be committed.",
            "They are kept and applied, since they may have been acknowledged.",
        ]
    risks += [
        "If a majority of the voters can still be started, start them instead of recovering.",
        "If another survivor's log ends later (higher term, or same term and higher index), use that survivor instead.",
    ]
    return f"""\
{survivor.directory} is the directory of {node_id!r}.

    cluster     {survivor.cluster_id}
    voters      {_names(old.voters | old.outgoing)}
    log         ends at term {survivor.last_term}, index {survivor.last_index}
    committed   at least up to index {survivor.commit_index}
    map         {survivor.keys} keys at revision {survivor.revision}

WHAT THIS DOES
{bullet_list(effects)}

WHAT MAY BE LOST
{bullet_list(risks)}
"""


def _report(recovered: Recovered) -> str:
    """Describe the new cluster and the next steps."""
    directory, node_id = recovered.survivor.directory, recovered.survivor.node_id
    others = _names(recovered.members.learners)
    steps = start_steps(node_id, directory)
    if others:
        steps += [
            f"Move the old directories of {others} away. The new cluster rejects them.",
            "Keep those directories, because they may hold the only copy of later writes.",
            "Do not start a majority of the old voters with their old data, or both clusters will run side by side.",
            (
                f"Start {others} with an empty data_dir. Unless they use from_env() or members=, pass node_id,"
                f" address and join=[{recovered.address!r}]."
            ),
            "Each joining peer catches up and then becomes a voter automatically.",
        ]
    steps += [
        f"Revisions continue at {recovered.revision + 1}. Watching from an older revision raises CompactedError.",
        f"Keep {recovered.kept} until you are sure that the recovery worked.",
        f"To undo this: stop {node_id!r}, move {directory} away, and rename {recovered.kept} to {directory}.",
    ]
    return f"""\
RECOVERED
    cluster     {recovered.cluster_id}
    voter       {node_id} at {recovered.address or _NO_ADDRESS}, listening at {recovered.listen or _NO_ADDRESS}
    learners    {others or "none"}
    log         continues after term {recovered.term}, index {recovered.index}
    map         {recovered.survivor.keys} keys at revision {recovered.revision}
    kept        {recovered.kept}, the original contents of {directory}

NEXT
{bullet_list(steps)}"""


def start_steps(node_id: str, directory: Path) -> list[str]:
    """Return the steps that start a peer on its recovered or restored directory."""
    return [
        (
            "If you use continuous backup, move the old files out of its location, or choose a new one. Otherwise,"
            " the new cluster's backups fail."
        ),
        (
            f"Start {node_id!r} on {directory}. With Cluster.from_env() or members=, keep your configuration and"
            " update any changed addresses. With join=False, omit members= instead."
        ),
    ]


def _names(node_ids: Iterable[str]) -> str:
    return ", ".join(sorted(node_ids))


def bullet_list(items: Iterable[str]) -> str:
    """Format the items as a wrapped bullet list. Paths and addresses are never split, so they can be copied."""
    return "\n".join(
        textwrap.fill(
            item,
            WIDTH,
            initial_indent="  - ",
            subsequent_indent="    ",
            break_long_words=False,
            break_on_hyphens=False,
        )
        for item in items
    )
