"""The ``replikv top`` command, a live view of the cluster."""

import contextlib
import os
import select
import sys
import time
from collections.abc import Iterator
from typing import Any

import click
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from replikv.cli.client.command import command, seconds
from replikv.cli.client.members import member_table, notice_lines
from replikv.cli.client.output import console, printable
from replikv.control.client import ControlClient

__all__ = ["top"]


@command("top", "top", "top --every 5s", json=False)
@click.option("--every", type=seconds, metavar="TIME", default="1s", show_default=True, help="The refresh interval.")
def top(peer: ControlClient, every: float) -> None:
    """Show the members, their lag, the write rate and any problems found by 'doctor'. Press q or Ctrl-C to quit.

    Only the leader tracks other members' lag, so run this on the leader for the full picture.
    """
    screen = console()
    if not screen.is_terminal:
        raise click.UsageError("this command needs a terminal; in scripts, use 'replikv status --json'")
    before, then = peer.call("metrics"), time.perf_counter()
    with _cbreak_mode(), Live(console=screen, screen=True, auto_refresh=False) as live:
        rates = "measuring"
        while True:
            live.update(_view(peer.call("status"), rates, peer.call("doctor"), notice_lines(peer)), refresh=True)
            if _quit_within(every):
                return
            current, now = peer.call("metrics"), time.perf_counter()
            rates = _rates(before, current, now - then)
            before, then = current, now


def _rates(before: dict[str, Any], current: dict[str, Any], elapsed_s: float) -> str:
    """Format the cluster's command rate and this peer's mean latencies since the previous poll."""
    texts = [f"{(current['applied_commands'] - before['applied_commands']) / elapsed_s:,.0f} changes/s"]
    for what, name in (("put latency", "commit_latency_s"), ("fsync latency", "sync_s")):
        count = sum(current[name]["counts"]) - sum(before[name]["counts"])
        if count:
            texts.append(f"{what} {(current[name]['sum'] - before[name]['sum']) / count * 1000:,.1f} ms")
    return ", ".join(texts)


def _view(current: dict[str, Any], rates: str, reasons: list[str], notices: list[str]) -> RenderableType:
    leader = f"{current['leader']} is the leader" if current["leader"] else "no leader"
    header = Text.assemble(
        (printable(f"{leader}, term {current['term']}"), "bold green" if current["leader"] else "bold red"),
        f"   {current['keys']:,} keys, revision {current['revision']:,}\n{rates}\n",
    )
    texts = [Text(f"\n{printable(reason)}", "red") for reason in reasons] or [Text("\nno problems", "green")]
    texts += [Text(f"\n{line}", "yellow") for line in notices]
    footer = Text(f"\n{time.strftime('%H:%M:%S')}, seen by {printable(current['node_id'])}. Press q to quit.", "dim")
    return Group(header, member_table(current), *texts, footer)


@contextlib.contextmanager
def _cbreak_mode() -> Iterator[None]:
    """Put the terminal in cbreak mode, so that key presses are read immediately and are not echoed."""
    if sys.platform == "win32" or not sys.stdin.isatty():  # msvcrt reads keys without a change of mode
        yield
        return
    import termios  # noqa: PLC0415 - not available on Windows
    import tty  # noqa: PLC0415

    previous = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)
    try:
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, previous)


def _quit_within(seconds: float) -> bool:
    """Wait up to ``seconds``, and return whether the user pressed q."""
    until = time.monotonic() + seconds
    if not sys.stdin.isatty():
        time.sleep(seconds)
        return False
    while (left := until - time.monotonic()) > 0:
        if sys.platform == "win32":  # select only accepts sockets
            import msvcrt  # noqa: PLC0415 - only available on Windows

            if not msvcrt.kbhit():
                time.sleep(min(left, 0.05))
            elif msvcrt.getwch() in "qQ\x03":  # getwch may return Ctrl-C as a character
                return True
        elif select.select([sys.stdin], [], [], left)[0]:
            typed = os.read(sys.stdin.fileno(), 100)
            if not typed or b"q" in typed.lower():
                return True
    return False
