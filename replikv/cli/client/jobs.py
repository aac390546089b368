"""The ``replikv jobs`` command, which lists and controls scheduled jobs."""

from __future__ import annotations

import time
from typing import Any, Final

import click
from rich.text import Text

from replikv.cli.client.command import command
from replikv.cli.client.output import console, print_if_tty, printable, styled, table, write_json
from replikv.control.client import ControlClient

__all__ = ["jobs"]

_CONFIRMATIONS: Final = {"run": "was triggered", "pause": "is paused", "resume": "was resumed"}

_STYLES: Final = {"done": "green", "failed": "red"}


@command("jobs", "jobs", "jobs run refresh_rates", "jobs pause refresh_rates", "jobs resume refresh_rates")
@click.argument("action", type=click.Choice(list(_CONFIRMATIONS)), required=False)
@click.argument("name", required=False)
def jobs(peer: ControlClient, action: str | None, name: str | None, as_json: bool) -> None:
    """List the scheduled jobs with their last and next runs, or run, pause or resume a job.

    The list is read from this peer's replica, so it works without a leader. "run" does not wait for the job to finish.
    """
    if action is not None:
        if name is None:
            raise click.UsageError(f"missing job name: use replikv jobs {action} NAME")
        peer.call("steer_job", name=name, action=action)
    found = [job for job in peer.call("jobs") if name in (None, job["name"])]
    if as_json:
        for job in found:
            write_json(job)
    elif action is not None:
        print_if_tty(f"{name} {_CONFIRMATIONS[action]}")
    elif found:
        _write_table(found)
    else:
        print_if_tty("There are no jobs.")


def _write_table(found: list[dict[str, Any]]) -> None:
    rows, now = table("job", "when", "next run", "last run", "on", "took>", ""), time.time()
    for job in found:
        cells = [Text(printable(job["name"])), Text(printable(job["when"])), _next(job, now)]
        if last := job["last"]:
            cells += [Text(f"{_format_duration(now - last['started'])} ago"), Text(printable(last["node"]))]
            cells.append(Text("" if last["duration_s"] is None else _format_duration(last["duration_s"])))
            cells.append(Text(printable(last["outcome"]), _STYLES.get(last["outcome"], "yellow")))
        rows.add_row(*cells)
    console().print(rows)
    for job in found:
        if job["last"] and job["last"]["error"]:
            print(f"\n{printable(job['name'])}: {styled(printable(job['last']['error']), 'bad')}")


def _next(job: dict[str, Any], now: float) -> Text:
    if not job["processes"]:
        return Text("no process", "red")
    if job["paused"] and not job["asked"]:
        return Text("paused", "yellow")
    return Text("now" if job["asked"] or (job["next"] or now) <= now else f"in {_format_duration(job['next'] - now)}")


def _format_duration(seconds: float) -> str:
    for unit, length in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 1 else f"{max(0.0, seconds) * 1000:.0f} ms"
