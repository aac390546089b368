"""The child processes of a benchmark. Each runs the commands of its parent, which come over a pipe, and ends with the
pipe.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import logging
import multiprocessing
import os
import signal
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Mapping
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, TypeAlias

import structlog
import trio

__all__ = [
    "Child",
    "ChildFailedError",
    "Commands",
    "Pipe",
    "answer",
    "answer_asyncio",
    "kill_children",
    "run_asyncio",
    "run_child",
]

ANSWER_TIMEOUT_S: Final = 300.0
"""No command takes that long, so a process that has not answered by then never will."""

END_TIMEOUT_S: Final = 5.0
"""How long a child may take to close its cluster. After this time it is killed."""

Commands: TypeAlias = Mapping[str, Callable[..., Awaitable[Any]]]
"""The commands of a child: name -> async function. Arguments and results are pickled."""
Pipe: TypeAlias = "Connection[Any, Any]"


class ChildFailedError(Exception):
    """A process of the benchmark failed. The message says which one and why, in one line."""


class _Failure(NamedTuple):
    """What a child sends last, if an exception ends it."""

    reason: str
    traceback: str


class Child:
    """A child process, for its parent. A server forks it that has imported replikv already, which takes half a second.
    A fork of the parent itself would hold the pipes of other children open.
    """

    def __init__(self, name: str, target: Callable[..., None], *arguments: object) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["benchmarks.peers", "benchmarks.others"])
        self.name = name
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_main, args=(theirs, target, arguments), name=name, daemon=True)
        self._process.start()
        theirs.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._pipe.close()
        self._process.join(END_TIMEOUT_S if kind is None else 0)
        if self._process.is_alive():
            _kill(self._process)

    def call(self, command: str, *arguments: object, within_s: float = ANSWER_TIMEOUT_S) -> Any:
        """Run a command in the child, and return its result. Raises ChildFailedError."""
        try:
            with contextlib.suppress(BrokenPipeError):  # a child that has failed has left its reason in the pipe
                self._pipe.send((command, arguments))
            if not self._pipe.poll(within_s):
                raise ChildFailedError(f"{self.name} did not answer {command!r} within {within_s:.0f} s")
            result = self._pipe.recv()
        except (EOFError, OSError) as exc:
            raise ChildFailedError(f"{self.name} ended during the command {command!r}") from exc
        if isinstance(result, _Failure):
            failed = ChildFailedError(f"{self.name}: {result.reason}")
            failed.add_note(result.traceback)
            raise failed
        return result


def kill_children() -> None:
    """Kill the children that an interrupt has left, so that their directories can be deleted."""
    for process in multiprocessing.active_children():
        _kill(process)


def _kill(process: BaseProcess) -> None:
    """Kill a child and the servers that it has started."""
    if process.pid is not None:
        with contextlib.suppress(ProcessLookupError):  # it has no group yet, and no servers
            os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.join()


def _main(pipe: Pipe, target: Callable[..., None], arguments: tuple[object, ...]) -> None:
    """The main function of every child process. Logs only errors."""
    os.setpgid(0, 0)  # a group with the servers that it starts. Ctrl-C reaches only the parent, which closes the pipe
    threading.Thread(target=_end_with_parent, daemon=True).start()
    logging.disable()  # other systems report their failures by exceptions, too
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    try:
        target(pipe, *arguments)
    except Exception as error:
        cause: BaseException = error
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        with contextlib.suppress(OSError):
            pipe.send(_Failure(f"{type(cause).__name__}: {cause}", "".join(traceback.format_exception(error))))


def _end_with_parent() -> None:
    """Without its parent, a child ends by itself, unless it waits for another one that has ended before."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    time.sleep(END_TIMEOUT_S)
    os.killpg(0, signal.SIGKILL)


def run_child(main: Callable[..., Awaitable[None]], *arguments: object) -> None:
    """Run ``main(*arguments)`` in trio."""
    trio.run(main, *arguments)


def run_asyncio(main: Callable[..., Any], *arguments: object) -> None:
    """Run ``main(*arguments)`` in asyncio, on the faster loop of uvloop if it is installed."""
    factory = None
    if importlib.util.find_spec("uvloop"):
        import uvloop  # noqa: PLC0415 - it is optional

        factory = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(main(*arguments))


async def answer(pipe: Pipe, commands: Commands) -> None:
    """Run the commands of the parent one by one, in trio. Returns when the parent closes the pipe or dies.

    Every child also has the command ``cpu``, which returns its processor time in seconds.
    """

    async def receive() -> Any:
        return await trio.to_thread.run_sync(pipe.recv, abandon_on_cancel=True)

    await _answer(pipe, commands, receive)


async def answer_asyncio(pipe: Pipe, commands: Commands) -> None:
    """The same in asyncio."""
    await _answer(pipe, commands, lambda: asyncio.to_thread(pipe.recv))


async def _answer(pipe: Pipe, commands: Commands, receive: Callable[[], Awaitable[Any]]) -> None:
    commands = {"cpu": _cpu, **commands}
    while True:
        try:
            command, arguments = await receive()
        except (EOFError, OSError):
            return
        result = await commands[command](*arguments)
        try:
            pipe.send(result)
        except OSError:
            return


async def _cpu() -> float:
    return time.process_time()
