"""Cluster administration commands: status, members, doctor, member, transfer-leader and snapshot."""

from typing import Any

import click
from rich.text import Text

from replikv.cli.client.command import Exit, command
from replikv.cli.client.output import console, print_if_tty, printable, styled, table, write_json
from replikv.cli.client.times import format_time
from replikv.cli.escapes import echo
from replikv.control.client import ControlClient
from replikv.transport.addresses import parse_address

__all__ = ["doctor", "member", "member_table", "members", "notice_lines", "snapshot", "status", "transfer_leader"]


@command("status", "status", "status --json | jq .leader")
def status(peer: ControlClient, as_json: bool) -> None:
    """Show the peer's status and its view of the cluster. This works even without a leader."""
    info = peer.call("status")
    if as_json:
        write_json(info)
        return
    leader, expiry = info["leader"] or "nobody", info.get("certificate_expiry_time")  # 0.7.0 does not report it
    summary = table("", "")
    summary.show_header = False
    for name, text in {
        "peer": f"{info['node_id']}, {info['role']}",
        "leader": f"{leader}, term {info['term']}",
        "map": f"{info['keys']:,} keys, revision {info['revision']:,}",
        "log": f"entries {info['first_index']:,} to {info['last_index']:,}, applied {info['applied_index']:,}",
        "cluster": info["cluster_id"],
        **({"backup": _last_backup(info)} if info["backup_location"] else {}),
        **({"tls": f"certificate valid until {format_time(expiry)} UTC"} if expiry is not None else {}),
    }.items():
        summary.add_row(Text(name, "dim"), Text(printable(text)))
    screen = console()
    screen.print(summary)
    screen.print()
    screen.print(member_table(info))
    if len(voters := [name for name, each in info["members"].items() if each["role"] == "voter"]) == 2:
        echo()
        echo(
            f"Writes need both {' and '.join(voters)}, because they are the only voters. Add a third host,"
            " or remove one of the two and restart it with REPLIKV_LEARNER=true."
        )
    for reason in peer.call("doctor"):
        echo()
        echo(styled(reason, "bad"))
    for line in notice_lines(peer):
        echo()
        echo(line)


def notice_lines(peer: ControlClient) -> list[str]:
    """Return the peer's notices, labelled to set them apart from problems."""
    return [f"notice: {printable(notice)}" for notice in peer.call("notices")]


def _last_backup(info: dict[str, Any]) -> str:
    if (at := info["last_backup_time"]) is None:
        return f"none yet in {info['backup_location']}"
    return f"{format_time(at)} UTC in {info['backup_location']}"


def member_table(info: dict[str, Any]) -> Any:
    """Build the table of members from a status response. Other members' lag is only available on the leader."""
    members = table("member", "role", "address", "lag>", "")
    for name, each in info["members"].items():
        progress = info["progress"].get(name)
        lag, note = "", Text()
        if name == info["node_id"]:
            lag = f"{info['commit_index'] - info['applied_index']:,}"
            note = Text("this peer", "dim")
        elif progress:
            lag = f"{max(0, info['last_index'] - progress['match_index']):,}"
        if not each["reachable"]:
            note = Text("unreachable", "red")
        elif progress and progress["state"] == "snapshot":
            note = Text("receiving a snapshot", "yellow")
        role = Text("leader", "green") if name == info["leader"] else Text(each["role"])
        members.add_row(Text(printable(name)), role, Text(printable(each["address"])), Text(lag), note)
    return members


@command("members", "members", "members --json | jq 'keys'")
def members(peer: ControlClient, as_json: bool) -> None:
    """List each member's node id, role and address. On the leader, also show each member's lag in log entries."""
    info = peer.call("status")
    if as_json:
        write_json(info["members"])
    else:
        console().print(member_table(info))


@command("doctor", "doctor", "doctor || alert-somebody")
def doctor(peer: ControlClient, as_json: bool) -> Exit:
    """Report problems and how to fix them. The exit code is 1 if there are any.

    The report covers every worker process on this host. It checks the quorum, members, stalls, disks, clocks, backups,
    quotas, live settings and jobs. A worker that does not respond within two seconds is named in a notice.

    Notices, such as a failed callback or a worker's past stall, do not affect the exit code. With --json, the
    list holds only the problems, and notices go to standard error.
    """
    reasons, notices = peer.call("doctor"), notice_lines(peer)
    if as_json:
        write_json(reasons)
    elif not reasons:
        print_if_tty("This peer has found no problems.")
    else:
        for reason in reasons:
            echo(reason)
    for line in notices:
        echo(line, err=as_json)
    return Exit.FAILED if reasons else Exit.DONE


@click.group("member", no_args_is_help=False)
def member() -> None:
    """Add, remove or promote a member. Each command returns when the change is committed."""


_force = click.option("--force", is_flag=True, help="Make the change even if the cluster could lose its quorum.")


@command("add", "member add d 10.0.0.4:7001", json=False)
@click.argument("node_id", metavar="ID")
@click.argument("address")
@click.option("--learner", is_flag=True, help="Add a learner, which replicates all data but does not vote.")
@_force
def _add(peer: ControlClient, node_id: str, address: str, learner: bool, force: bool) -> None:
    """Add a member that will be started at ADDRESS. A peer started with join= adds itself automatically."""
    checked = str(parse_address(address))
    peer.call("add_member", node_id=node_id, address=checked, learner=learner, force=force)
    print_if_tty(f"{node_id} is now a member")


@command("remove", "member remove c", json=False)
@click.argument("node_id", metavar="ID")
@_force
def _remove(peer: ControlClient, node_id: str, force: bool) -> None:
    """Remove a member permanently. Afterwards, take it out of REPLIKV_MEMBERS on every host."""
    reminder = peer.call("remove_member", node_id=node_id, force=force)
    print_if_tty(f"{node_id} is no longer a member")
    if reminder:
        echo(printable(reminder), err=True)


@command("promote", "member promote d", json=False)
@click.argument("node_id", metavar="ID")
@_force
def _promote(peer: ControlClient, node_id: str, force: bool) -> None:
    """Promote a learner to voter."""
    peer.call("promote", node_id=node_id, force=force)
    print_if_tty(f"{node_id} is now a voter")


for _each in (_add, _remove, _promote):
    member.add_command(_each)


@command("transfer-leader", "transfer-leader", "transfer-leader b", json=False)
@click.argument("node_id", metavar="[ID]", required=False)
def transfer_leader(peer: ControlClient, node_id: str | None) -> None:
    """Transfer leadership to the voter with the given ID, or by default to the voter with the longest log."""
    peer.call("transfer_leadership", to=node_id)
    print_if_tty(f"{peer.call('status')['leader']} is the leader")


@command("snapshot", "snapshot", json=False)
def snapshot(peer: ControlClient) -> None:
    """Take a snapshot of this peer's state now to compact its log. To save the state to a file, use 'backup'."""
    peer.call("snapshot")
    print_if_tty("done")
