"""Child processes for benchmarks.

Each child runs the commands that its parent sends over a pipe, and exits when the pipe is closed.
"""

import asyncio
import contextlib
import importlib.util
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Mapping
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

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
    "source_of",
]

ANSWER_TIMEOUT_S: Final = 300.0
"""How long to wait for a child's reply. No command takes this long, so a child that exceeds it is stuck."""

END_TIMEOUT_S: Final = 5.0
"""How long a child may take to close its cluster before it is killed."""

type Commands = Mapping[str, Callable[..., Awaitable[Any]]]
"""Maps a child's command names to async functions. Arguments and results are pickled."""
type Pipe = Connection[Any, Any]


class ChildFailedError(Exception):
    """A benchmark process failed. The one-line message names the process and the cause."""


class _Failure(NamedTuple):
    """The last message that a child sends when it exits with an exception."""

    reason: str
    traceback: str


class Child:
    """The parent's handle to a child process.

    Children are forked from a fork server that has already imported replikv, because the import takes half a second.
    A child forked directly from the parent would keep the other children's pipes open.

    If ``source`` is given, the child is a new interpreter instead, with that directory first on its module search path.
    """

    def __init__(self, name: str, target: Callable[..., None], *arguments: object, source: Path | None = None) -> None:
        context = multiprocessing.get_context("spawn" if source else "forkserver")
        context.set_forkserver_preload(["benchmarks.peers", "benchmarks.others"])
        self.name = name
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_main, args=(theirs, target, arguments), name=name, daemon=True)
        search_path = sys.path
        sys.path = [str(source), *search_path] if source else search_path  # multiprocessing passes it to the child
        try:
            self._process.start()
        finally:
            sys.path = search_path
        theirs.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._pipe.close()
        self._process.join(END_TIMEOUT_S if kind is None else 0)
        self.kill()

    def kill(self) -> None:
        """Kill the child and any servers it started with SIGKILL, and wait for the child to exit."""
        if self._process.is_alive():
            _kill(self._process)
        self._pipe.close()

    def call(self, command: str, *arguments: object, within_s: float = ANSWER_TIMEOUT_S) -> Any:
        """Run a command in the child and return its result. Raise ChildFailedError if the child fails or times out."""
        try:
            with contextlib.suppress(BrokenPipeError):  # if the child failed, its error can still be read from the pipe
                self._pipe.send((command, arguments))
            if not self._pipe.poll(within_s):
                raise ChildFailedError(f"{self.name} did not reply to {command!r} within {within_s:.0f} s")
            result = self._pipe.recv()
        except (EOFError, OSError) as exc:
            raise ChildFailedError(f"{self.name} exited while running the command {command!r}") from exc
        if isinstance(result, _Failure):
            failed = ChildFailedError(f"{self.name}: {result.reason}")
            failed.add_note(result.traceback)
            raise failed
        return result


def source_of(package: Path, directory: Path) -> Path:
    """Create a ``source`` for :class:`Child` inside ``directory``, from which it imports this ``replikv`` package.

    The source links to the package alone, because the package's checkout has benchmarks of its own.
    """
    source = directory / "source"
    source.mkdir()
    (source / "replikv").symlink_to(package.absolute())
    return source


def kill_children() -> None:
    """Kill any children still running after an interrupt, so that their directories can be deleted."""
    for process in multiprocessing.active_children():
        _kill(process)


def _kill(process: BaseProcess) -> None:
    """Kill a child process and any servers it started."""
    if process.pid is not None:
        with contextlib.suppress(ProcessLookupError):  # no process group yet, so the child has not started any servers
            os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.join()


def _main(pipe: Pipe, target: Callable[..., None], arguments: tuple[object, ...]) -> None:
    """Set up a child process to log only errors, then run ``target`` in it."""
    # Create a process group for this child and its servers. Ctrl-C then reaches only the parent, which closes the pipe.
    os.setpgid(0, 0)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    logging.disable()  # the other systems report failures as exceptions too, so their logs are not needed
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
    """Kill this process group shortly after the parent exits.

    An orphaned child normally exits on its own, but it can hang waiting for another child that has already exited.
    """
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    time.sleep(END_TIMEOUT_S)
    os.killpg(0, signal.SIGKILL)


def run_child(main: Callable[..., Awaitable[None]], *arguments: object) -> None:
    """Run ``main(*arguments)`` in trio."""
    trio.run(main, *arguments)


def run_asyncio(main: Callable[..., Any], *arguments: object) -> None:
    """Run ``main(*arguments)`` in asyncio, using uvloop's faster event loop if it is installed."""
    factory = None
    if importlib.util.find_spec("uvloop"):
        import uvloop  # noqa: PLC0415 - optional dependency

        factory = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(main(*arguments))


async def answer(pipe: Pipe, commands: Commands) -> None:
    """Run the parent's commands one at a time under trio, until the parent closes the pipe or dies.

    Every child also supports the ``cpu`` command, which returns its CPU time in seconds.
    """

    async def receive() -> Any:
        return await trio.to_thread.run_sync(pipe.recv, abandon_on_cancel=True)

    await _answer(pipe, commands, receive)


async def answer_asyncio(pipe: Pipe, commands: Commands) -> None:
    """Run the parent's commands under asyncio. See :func:`answer`."""
    await _answer(pipe, commands, lambda: asyncio.to_thread(pipe.recv))


async def _answer(pipe: Pipe, commands: Commands, receive: Callable[[], Awaitable[Any]]) -> None:
    commands = {"cpu": _cpu, **commands}
    while True:
        try:
            command, arguments = await receive()
        except EOFError, OSError:
            return
        result = await commands[command](*arguments)
        try:
            pipe.send(result)
        except OSError:
            return


async def _cpu() -> float:
    return time.process_time()
