"""Support for uWSGI, which loads the application in its master and then forks from C.

By default it does not run Python's fork hooks. A worker would then inherit locks held by threads that no longer exist,
and a cluster that looks open but never changes. replikv therefore starts no thread in such a master.

uWSGI signals a worker only once, and its handler finalizes Python in whichever thread receives the signal. Outside the
main thread, that deadlocks. The stop signals are therefore blocked in replikv's threads, as they are in uWSGI's own.
"""

import contextlib
import signal
import sys
import types
from collections.abc import Callable, Iterator
from typing import Any, Final

from replikv.errors import ConfigurationError
from replikv.process.main_thread import MainStack
from replikv.process.servers.adapter import Adapter, Role

__all__ = [
    "ADAPTER",
    "call_after_fork",
    "check_threads",
    "forks_without_hooks",
    "is_loaded",
    "stop_signals_blocked",
    "stop_signals_unblocked",
]

STOP_SIGNALS: Final = frozenset(each for each in signal.Signals if each.name in {"SIGHUP", "SIGINT", "SIGTERM"})
"""The signals with which the master stops or reloads a worker."""

_received: Final[list[int]] = []
"""The stop signals that this worker received during its post-fork hook."""

_after_fork: Final[list[Callable[[], object]]] = []
_application_hook: Final[list[Callable[[], object]]] = []
"""The application's own ``uwsgi.post_fork_hook``, if it has one."""


def _role(_: MainStack) -> Role | None:
    if not is_loaded():
        return None
    if not _will_fork():
        return Role.WORKER
    has_workers = _server().masterpid() and any(worker["pid"] for worker in _server().workers())
    return Role.MASTER if has_workers else Role.LOADING


def _before_fork() -> Callable[[], bool]:
    """Without a master, the first worker forks the others, which then get their own IDs."""
    parent_id = _server().worker_id()
    return lambda: bool(_server().worker_id() != parent_id)


ADAPTER: Final = Adapter(
    ("uwsgi",),
    _role,
    is_stopping=lambda: bool(_received),
    is_impatient=lambda: is_loaded() and any("autoreload" in name.replace("-", "") for name in _server().opt),
    is_worker=lambda: is_loaded() and not _will_fork(),
    before_fork=_before_fork,
)


def _server() -> Any:
    """Return the ``uwsgi`` module, which the server builds in."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "worker_id") and hasattr(module, "opt") else None


def is_loaded() -> bool:
    """Return whether this process belongs to uWSGI."""
    return _server() is not None


def _will_fork() -> bool:
    """Return whether this is the uWSGI process from which workers are forked."""
    server = _server()
    if server is None or server.worker_id() or server.mule_id() or getattr(server, "i_am_the_spooler", bool)():
        return False
    return bool(server.masterpid() or server.numproc > 1)


def forks_without_hooks() -> bool:
    """Return whether this process will be forked without Python's fork hooks being called."""
    return _will_fork() and not _is_enabled("py-call-uwsgi-fork-hooks")


def _is_enabled(option: str) -> bool:
    """Return the value of a boolean option. ``uwsgi.opt`` holds the unparsed text, or a list if it was repeated."""
    value = _server().opt.get(option, False)
    if isinstance(value, list):
        value = value[-1]
    return value.lower() not in (b"false", b"off", b"no", b"0") if isinstance(value, bytes) else bool(value)


def check_threads() -> None:
    """Raise ConfigurationError if uWSGI's options make it unsafe or useless to start a thread in this process."""
    if forks_without_hooks():
        raise ConfigurationError(
            "a cluster cannot run while uWSGI's master is loading the application, because uWSGI then forks without"
            " telling Python; set lazy-apps = true (--lazy-apps), so that each worker loads the application itself"
        )
    if is_loaded() and not getattr(_server(), "has_threads", False):
        raise ConfigurationError("a cluster needs threads; set uWSGI's option enable-threads = true (--enable-threads)")


def stop_signals_blocked() -> contextlib.AbstractContextManager[None]:
    """Under uWSGI, block the stop signals in this thread. Threads that it starts meanwhile inherit the mask."""
    if sys.platform != "win32" and is_loaded():
        return _signal_mask(signal.SIG_BLOCK)
    return contextlib.nullcontext()


def stop_signals_unblocked() -> contextlib.AbstractContextManager[None]:
    """Unblock the stop signals while a thread runs the application's code, whose subprocesses inherit the mask.

    The kernel prefers the main thread, but a thread that unblocks a pending signal would take it first.
    """
    if sys.platform != "win32" and is_loaded() and not STOP_SIGNALS & signal.sigpending():
        return _signal_mask(signal.SIG_UNBLOCK)
    return contextlib.nullcontext()


@contextlib.contextmanager
def _signal_mask(how: int) -> Iterator[None]:
    if sys.platform == "win32":
        raise NotImplementedError
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(how, STOP_SIGNALS)  # this runs Python's pending signal handlers, which may raise
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def call_after_fork(function: Callable[[], object]) -> None:
    """Call a function in each worker after uWSGI has forked it, before it serves any request."""
    server = _server()
    if not isinstance(server, _ModuleWithSharedHook):
        _application_hook[:] = filter(None, [vars(server).get("post_fork_hook")])
        vars(server)["post_fork_hook"] = _run_hooks  # uWSGI reads the module's dict directly
        server.__class__ = _ModuleWithSharedHook
    _after_fork.append(function)


def _run_hooks() -> None:
    """Run the post-fork hooks, and exit if the worker is told to stop meanwhile.

    uWSGI installs a worker's signal handlers only after this. Until then, it ignores SIGTERM and SIGHUP, and it would
    go on to serve requests after a KeyboardInterrupt. The handler here records the signal, because an exception can be
    swallowed. A cluster that is waiting for its members polls ``ADAPTER.is_stopping``.
    """
    in_application_hook = False

    def record(number: int, _: object) -> None:
        _received.append(number)
        if in_application_hook and len(_received) == 1:  # nothing else would interrupt it
            raise SystemExit(0)

    try:
        _set_stop_handler(record)
        for function in (*_after_fork, *_application_hook):
            in_application_hook = function in _application_hook
            if not _received:
                function()
    except KeyboardInterrupt:  # it arrived before the handler was installed
        _received.append(signal.SIGINT)
    finally:
        in_application_hook = False
        if not _received:
            # From here on uWSGI runs no bytecode until the first request, so a Python handler would not be called.
            _set_stop_handler(signal.SIG_DFL)
        if _received:  # checked again, because a signal may have arrived while the handlers were being replaced
            raise SystemExit(0)


def _set_stop_handler(handler: Callable[[int, object], None] | signal.Handlers) -> None:
    if _server().worker_id():  # mules and spoolers already have uWSGI's handlers
        for number in STOP_SIGNALS:
            signal.signal(number, handler)


class _ModuleWithSharedHook(types.ModuleType):
    """uWSGI has a single hook, so a later assignment (by ``uwsgidecorators``, for example) would replace ours."""

    @property
    def post_fork_hook(self) -> Callable[[], object]:
        if not _application_hook:
            raise AttributeError("post_fork_hook")
        return _application_hook[0]

    @post_fork_hook.setter
    def post_fork_hook(self, function: Callable[[], object] | None) -> None:
        _application_hook[:] = filter(None, [function])
