"""The ``replikv demo`` command: three processes share a map, the leader is killed, and no acknowledged write is lost.

``story`` defines the steps, ``processes`` starts and kills the child processes, ``member`` is the program that each
child runs, and ``pipes`` defines the messages between parent and children. No other module depends on this package, and
it uses only the public API.
"""

import errno
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from replikv.demo.narrator import Echo, Narrator
from replikv.demo.processes import DemoError
from replikv.demo.story import Story

__all__ = ["run_demo"]

TIME_MAX_S: Final = 60.0
"""The demo normally takes about 6 s. This timeout allows for a host that is ten times slower."""


def run_demo(echo: Echo) -> int:
    """Run the demo, describing each step on stdout. No process or file is left behind.

    Returns the exit code: 0 on success, 1 on failure (the reason is printed to stderr), or 128 plus the signal number
    if a signal interrupted the demo.
    """
    try:
        return trio.run(_run, echo)
    except KeyboardInterrupt:  # raised before the first step or after the last one
        return 128 + signal.SIGINT


async def _run(echo: Echo) -> int:
    signals: list[int] = []
    failures: list[BaseException] = []
    with (
        # The member processes also remove the directory, in case this process is killed.
        tempfile.TemporaryDirectory(prefix="replikv-demo-", ignore_cleanup_errors=True) as root,
        trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as arriving,
    ):
        story = Story(Path(root), Narrator(echo))

        async def end_by_signal(scope: trio.CancelScope) -> None:
            async for number in arriving:
                signals.append(number)
                scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(end_by_signal, nursery.cancel_scope)
                with trio.move_on_after(TIME_MAX_S) as time:
                    await story.run()
                nursery.cancel_scope.cancel()
        except* (DemoError, OSError) as group:
            failures += _leaves(group)
    if failures:
        return _fail(echo, f"{failures[0]} (while {story.step})", failures)
    if signals:
        return 128 + signals[0]
    if time.cancelled_caught:
        return _fail(echo, f"the demo took longer than {TIME_MAX_S:.0f} s, while {story.step}")
    return 0


def _fail(echo: Echo, reason: str, failures: Sequence[BaseException] = ()) -> int:
    echo(f"replikv demo: failed: {reason}", err=True)
    if any(isinstance(failure, OSError) and failure.errno in (errno.EPIPE, errno.EINVAL) for failure in failures):
        # The pipe's reader has exited (``replikv demo | head -3``), which Windows reports as EINVAL. Redirect stdout
        # so that the final flush succeeds.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return 1


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [error]
