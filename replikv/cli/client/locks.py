"""``lock`` and ``lead``: run a command while this machine holds something that the whole cluster agrees on."""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from types import FrameType
from typing import Any, Final

import click

from replikv.cli.client.command import Exit, command, seconds
from replikv.cli.client.output import printable, remark, write_json
from replikv.control.client import ControlClient, HeldError
from replikv.errors import ReplikvError

__all__ = ["lead", "lock"]

HEARTBEATS: Final = 5
"""Within the time to live: so often the peer says that the lock is still held."""

NOTICE_S: Final = 1.0
"""After this time, people at a terminal are told what the command waits for."""

GRACE_S: Final = 5.0
"""Between SIGTERM and SIGKILL, for a command that has lost its lock."""

GUARD: Final = """
read -r whom || exit
read -r end
kill -s TERM -- "$whom" || exit
for second in 1 2 3 4 5; do
    sleep 1
    kill -s 0 -- "$whom" || exit
done
kill -s KILL -- "$whom"
"""
"""A script for ``sh``. Its standard input has the process or group to end, which it does when that input ends."""

FORWARDED: Final = [
    getattr(signal, name)
    for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
    if hasattr(signal, name)
]

_ttl = click.option(
    "--ttl",
    type=seconds,
    metavar="TIME",
    default="10s",
    show_default=True,
    help="When others may follow if this machine has died.",
)
_no_wait = click.option("--no-wait", is_flag=True, help="Exit with 5 if it is held elsewhere, instead of waiting.")
_words = click.argument("words", nargs=-1, metavar="[-- COMMAND...]")


@command(
    "lock",
    "lock migrations -- ./migrate --all",
    "lock reports --no-wait -- ./make-reports",
    "lock deploy   # until Ctrl-C",
)
@click.argument("name")
@_words
@_no_wait
@_ttl
def lock(peer: ControlClient, name: str, words: tuple[str, ...], no_wait: bool, ttl: float, as_json: bool) -> int:
    """Run a command while holding a lock, which one process of the cluster has at a time.

    Signals reach the command, and its exit code is that of replikv. If the lock is lost, the command gets SIGTERM, and
    SIGKILL 5 s later. It finds its fencing token, which only grows, in REPLIKV_TOKEN.

    It is the lock of replikv.recipes.Lock with this name.
    """
    owner = f"{socket.gethostname()}:{os.getpid()}"
    held = peer.items("lock", name=name, owner=owner, wait=not no_wait, ttl_s=ttl, heartbeat_s=ttl / HEARTBEATS)
    return _while_held(peer, held, f"the lock {name}", words, ttl, as_json)


@command("lead", "lead scheduler -- ./scheduler", "lead nightly --no-wait -- ./nightly-job")
@click.argument("name")
@_words
@_no_wait
@_ttl
def lead(peer: ControlClient, name: str, words: tuple[str, ...], no_wait: bool, ttl: float, as_json: bool) -> int:
    """Run a command while this peer holds a leadership. Start it on every machine: one runs, and the others wait.

    Signals, the exit code, a loss and REPLIKV_TOKEN are as for 'replikv lock'.

    It is the leadership of cluster.leading() with this name.
    """
    held = peer.items("lead", name=name, wait=not no_wait, ttl_s=ttl, heartbeat_s=ttl / HEARTBEATS)
    return _while_held(peer, held, f"the leadership {name}", words, ttl, as_json)


def _while_held(
    peer: ControlClient,
    items: Generator[Any, None, Any],
    what: str,
    words: tuple[str, ...],
    ttl_s: float,
    as_json: bool,
) -> int:
    notice = threading.Timer(NOTICE_S, remark, [f"waiting for {what}", sys.stderr])
    notice.start()
    try:
        claim = next(items)
    except HeldError as exc:
        remark(str(exc), sys.stderr)
        return Exit.NOT_HELD
    finally:
        notice.cancel()
    holding = _Holding(peer, items, ttl_s)
    if words:
        code = _Running(words, claim["token"], holding).code()
    else:
        if as_json:
            write_json(claim)
        else:
            print(f"holding {printable(what)}, token {claim['token']}")
        sys.stdout.flush()
        code = 0
        holding.wait_lost()
    if holding.loss is None:
        holding.release()
    if holding.loss is None:
        return code
    print(f"replikv: {printable(what)} was lost: {printable(holding.loss)}", file=sys.stderr)
    return Exit.NOT_HELD


class _Holding:
    """A lock that the peer holds for this process."""

    def __init__(self, peer: ControlClient, items: Generator[Any, None, Any], ttl_s: float) -> None:
        self._peer = peer
        self.connection = peer.fileno()
        """The file descriptor of the connection. The peer holds the lock until all copies of it are closed."""
        self._remaining_s = ttl_s
        # For how long the lock is still held, whenever the peer says so. At the end the reason; None after a release.
        self._told: queue.SimpleQueue[float | str | None] = queue.SimpleQueue()
        self._listener = threading.Thread(target=self._listen, args=(items,), daemon=True)
        self._listener.start()
        self.loss: str | None = None
        """Why the lock was lost."""

    def _listen(self, items: Generator[Any, None, Any]) -> None:
        try:
            for item in items:
                self._told.put(float(item["remaining_s"]))
            self._told.put(None)
        except ReplikvError as exc:
            self._told.put(str(exc))

    def wait_lost(self) -> None:
        """Return when another process may have the lock. One thread may call this."""
        while True:
            try:
                told = self._told.get(timeout=self._remaining_s)
            except queue.Empty:
                told = "the peer does not answer, or cannot reach the cluster"
            if not isinstance(told, float):
                self.loss = told
                return
            self._remaining_s = told

    def release(self) -> None:
        """Return when others can have the lock, or the peer does not answer."""
        self._peer.end()
        self._listener.join(GRACE_S)


class _Running:
    """A command that runs until it ends, or until the lock is lost."""

    def __init__(self, words: tuple[str, ...], token: int, holding: _Holding) -> None:
        self._words = words
        self._environment = os.environ | {"REPLIKV_TOKEN": str(token)}
        self._holding = holding
        self._process: subprocess.Popen[bytes] | None = None
        self._ended = threading.Event()
        # Signals that came before the command has started.
        self._early: list[int] = []
        # In a process group of its own, its children get the signals, too. In the foreground of a terminal it has to
        # stay in the group of this process, and gets the signals of the keys from the terminal.
        self._apart = not _in_foreground()
        self._from_keys = () if self._apart else (signal.SIGINT, signal.SIGQUIT)

    def code(self) -> int:
        """Run it, and return its exit code as a shell does."""
        former = {number: signal.signal(number, self._forward) for number in FORWARDED}
        try:
            with self._guarded() as guard:
                process = subprocess.Popen(  # noqa: S603 - the user's own command
                    self._words, env=self._environment, process_group=0 if self._apart else None
                )
                guard(process.pid)
                self._process = process
                for number in self._early:
                    self._send(number)
                threading.Thread(target=self._end_if_lost, daemon=True).start()
                code = process.wait()
                self._ended.set()
        except OSError as exc:
            print(f"replikv: cannot run {printable(str(exc.filename))}: {exc.strerror}", file=sys.stderr)
            return 127 if isinstance(exc, FileNotFoundError) else 126
        finally:
            for number, handler in former.items():
                signal.signal(number, handler)
        return code if code >= 0 else 128 - code

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[Callable[[int], object]]:
        """Gives a function that takes the process id of the command.

        If this process is killed, another one ends the command. That one has a copy of the connection, so the peer
        holds the lock until then.
        """
        guard = subprocess.Popen(  # noqa: S603 - nothing in the script comes from outside
            ["/bin/sh", "-c", GUARD],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[self._holding.connection],
            start_new_session=True,
        )
        assert guard.stdin is not None
        told = guard.stdin.fileno()
        try:
            yield lambda pid: os.write(told, b"%d\n" % (-pid if self._apart else pid))
        finally:
            guard.kill()
            guard.communicate()

    def _end_if_lost(self) -> None:
        """End the command when the lock is lost."""
        self._holding.wait_lost()
        if self._holding.loss is not None:
            self._send(signal.SIGTERM)
            self._ended.wait(GRACE_S)
            self._send(signal.SIGKILL)

    def _forward(self, number: int, _: FrameType | None) -> None:
        if number in self._from_keys:
            return
        if self._process is None:
            self._early.append(number)
        else:
            self._send(number)

    def _send(self, number: int) -> None:
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):
            if self._apart:
                os.killpg(self._process.pid, number)
            else:
                self._process.send_signal(number)


def _in_foreground() -> bool:
    """Whether Ctrl-C in a terminal reaches this process, and so its children."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    finally:
        os.close(terminal)
