"""The ``lock`` and ``lead`` commands, which run a program while holding a cluster-wide lock or leadership."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

import click

from replikv.cli.client.command import Exit, command, seconds
from replikv.cli.client.held_lock import GRACE_S, HeldLock
from replikv.cli.client.output import print_if_tty, write_json
from replikv.cli.escapes import echo
from replikv.control.client import ControlClient, HeldError
from replikv.process.expiring import STEP_S

__all__ = ["lead", "lock"]

NOTICE_S: Final = 1.0
"""How long to wait for the lock before printing a "waiting for" notice to the terminal."""

WATCHDOG_SCRIPT: Final = """
read -r whom || exit
read -r end
kill -s TERM -- "$whom" || exit
for second in 1 2 3 4 5; do
    sleep 1
    kill -s 0 -- "$whom" || exit
done
kill -s KILL -- "$whom"
"""
"""An ``sh`` script that reads the ID of a process or process group from standard input.

When standard input is closed, the script kills that process or group.
"""

FORWARDED_SIGNALS: Final = [
    getattr(signal, name)
    for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGBREAK")
    if hasattr(signal, name)
]

KEYBOARD_SIGNALS: Final = [each for each in FORWARDED_SIGNALS if each.name in {"SIGINT", "SIGQUIT", "SIGBREAK"}]

_ttl = click.option(
    "--ttl",
    type=seconds,
    metavar="TIME",
    default="10s",
    show_default=True,
    help="How long until another process can take over if this host dies.",
)
_no_wait = click.option("--no-wait", is_flag=True, help="Exit with code 5 instead of waiting if it is already held.")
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
    """Run a command while holding a lock that only one process in the cluster can hold at a time.

    Signals are forwarded to the command, and replikv exits with the command's exit code. If the lock is lost, the
    command receives SIGTERM, followed by SIGKILL after 5 s. On Windows, it is killed immediately. REPLIKV_TOKEN is set
    to a monotonically increasing fencing token.

    The exit code is 128 plus the signal number if a signal killed the command, and 126 or 127 if the command could not
    be started.

    If the worker that runs this host's peer is replaced, the command keeps its lock and its token. If replikv is still
    waiting for the lock, it rejoins the queue at the back, or exits with code 6 if no worker takes over within the TTL.

    This is the same lock as a replikv.recipes.Lock with the same name.
    """
    arguments = {"name": name, "owner": f"{socket.gethostname()}:{os.getpid()}", "wait": not no_wait, "ttl_s": ttl}
    return _while_held(peer, "lock", arguments, f"the lock {name}", words, as_json)


@command("lead", "lead scheduler -- ./scheduler", "lead nightly --no-wait -- ./nightly-job")
@click.argument("name")
@_words
@_no_wait
@_ttl
def lead(peer: ControlClient, name: str, words: tuple[str, ...], no_wait: bool, ttl: float, as_json: bool) -> int:
    """Run a command while this peer holds the named leadership. Run this on every host: one leads, and the rest wait.

    Signals, the exit code and REPLIKV_TOKEN work as in 'replikv lock'. Losing the leadership is like losing the lock.

    This is the same leadership as cluster.leading() with the same name.
    """
    arguments = {"name": name, "wait": not no_wait, "ttl_s": ttl}
    return _while_held(peer, "lead", arguments, f"the leadership {name}", words, as_json)


def _while_held(
    peer: ControlClient, call: str, arguments: dict[str, Any], what: str, words: tuple[str, ...], as_json: bool
) -> int:
    context = click.get_current_context()
    if sys.platform == "win32":  # Python's handler cannot run during a blocking read, so let Ctrl-C end the process
        previous = signal.signal(signal.SIGINT, signal.SIG_DFL)
        context.call_on_close(lambda: signal.signal(signal.SIGINT, previous))
    notice = threading.Timer(NOTICE_S, print_if_tty, [f"waiting for {what}"], {"err": True})
    notice.start()
    try:
        connections = context.with_resource(contextlib.ExitStack())
        outlived = bool(words) and sys.platform != "win32"  # Windows kills the command together with this process
        held_lock = HeldLock(peer, connections, call, arguments, outlived=outlived)
    except HeldError as exc:
        print_if_tty(str(exc), err=True)
        return Exit.NOT_HELD
    finally:
        notice.cancel()
    if words:
        code = _ChildProcess(words, held_lock).run()
        held_lock.release()
    else:
        try:
            if as_json:
                write_json({"token": held_lock.token, "key": held_lock.key})
            else:
                echo(f"holding {what}, token {held_lock.token}")
            sys.stdout.flush()
            code = 0
            held_lock.wait_lost()
        finally:
            held_lock.release()
    if held_lock.loss_reason is None:
        return code
    echo(f"replikv: {what} was lost: {held_lock.loss_reason}", err=True)
    if sys.platform == "win32" and held_lock.timed_out:
        # Closing the connection may wait for the silent peer, and the command's children run until this process exits.
        os._exit(Exit.NOT_HELD)
    return Exit.NOT_HELD


class _ChildProcess:
    """A child process that runs until it exits or the lock is lost."""

    def __init__(self, words: tuple[str, ...], held_lock: HeldLock) -> None:
        self._words = words
        self._environment = os.environ | {"REPLIKV_TOKEN": str(held_lock.token)}
        self._held_lock = held_lock
        self._process: subprocess.Popen[bytes] | None = None
        self._ended = threading.Event()
        # Signals received before the command started.
        self._pending_signals: list[int] = []
        # A separate process group lets signals reach the command's children too. In the foreground of a terminal, the
        # command must stay in our process group, where the terminal delivers keyboard signals to it directly.
        self._new_process_group = not _in_foreground()
        self._terminal_signals = () if self._new_process_group else KEYBOARD_SIGNALS

    def run(self) -> int:
        """Run the command and return its exit code, following shell conventions."""
        previous_handlers = {signum: signal.signal(signum, self._forward) for signum in FORWARDED_SIGNALS}
        try:
            with self._watchdog() as watchdog:
                process = subprocess.Popen(  # noqa: S603 - the user's own command
                    self._words, env=self._environment, process_group=0 if self._new_process_group else None
                )
                watchdog(process.pid)
                self._process = process
                for signum in self._pending_signals:
                    self._send(signum)
                threading.Thread(target=self._terminate_if_lost, daemon=True).start()
                threading.Thread(target=self._wait_for_exit, args=(process,), daemon=True).start()
                while not self._ended.wait(STEP_S):
                    pass
                code = process.returncode
        except OSError as exc:
            program = exc.filename or self._words[0]  # Windows does not report the name
            echo(f"replikv: cannot run {program}: {exc.strerror}", err=True)
            return 127 if isinstance(exc, FileNotFoundError) else 126
        finally:
            for signum, handler in previous_handlers.items():
                signal.signal(signum, handler)
        return code if code >= 0 else 128 - code

    @contextlib.contextmanager
    def _watchdog(self) -> Iterator[Callable[[int], object]]:
        """Start a watchdog process, and yield a function that registers the command's PID with it.

        If this process is killed, the watchdog terminates the command. The watchdog inherits the connection, so the
        peer keeps holding the lock until then. After a takeover, the lock is left to expire instead. On Windows, a job
        object takes the place of the watchdog.
        """
        if sys.platform == "win32":
            from replikv.cli.client.job_object import kill_descendants_at_exit  # noqa: PLC0415 - imports ctypes

            kill_descendants_at_exit()
            yield lambda _: None
            return
        watchdog = subprocess.Popen(  # noqa: S603 - the script contains no external input
            ["/bin/sh", "-c", WATCHDOG_SCRIPT],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[self._held_lock.connection],
            start_new_session=True,
        )
        assert watchdog.stdin is not None
        watchdog_fd = watchdog.stdin.fileno()
        try:
            yield lambda pid: os.write(watchdog_fd, b"%d\n" % (-pid if self._new_process_group else pid))
        finally:
            watchdog.kill()
            watchdog.communicate()

    def _wait_for_exit(self, process: subprocess.Popen[bytes]) -> None:
        """Wait in place of the main thread, which has to wake up regularly to forward signals."""
        process.wait()
        self._ended.set()

    def _terminate_if_lost(self) -> None:
        """Terminate the command if the lock is lost."""
        self._held_lock.wait_lost()
        if self._held_lock.loss_reason is not None:
            self._send(signal.SIGTERM)  # on Windows, this kills the command, and its children die with this process
            if sys.platform != "win32":
                self._ended.wait(GRACE_S)
                self._send(signal.SIGKILL)

    def _forward(self, signum: int, _: FrameType | None) -> None:
        if signum in self._terminal_signals:
            return
        if self._process is None:
            self._pending_signals.append(signum)
        else:
            self._send(signum)

    def _send(self, signum: int) -> None:
        assert self._process is not None
        # macOS reports a permission error for a group whose processes have all exited but have not been reaped.
        with contextlib.suppress(ProcessLookupError, *([PermissionError] if sys.platform == "darwin" else [])):
            if sys.platform != "win32" and self._new_process_group:
                os.killpg(self._process.pid, signum)
            else:
                self._process.send_signal(signum)


def _in_foreground() -> bool:
    """Return whether Ctrl-C in the terminal reaches this process, and therefore its children."""
    if sys.platform == "win32":
        return True  # every process of a console receives it
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    finally:
        os.close(terminal)
