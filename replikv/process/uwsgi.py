"""Support for uWSGI, which loads the application in its master and then forks from C.

By default it does not run Python's fork hooks. A worker would then inherit locks held by threads that no longer exist,
and a cluster that looks open but never changes. replikv therefore starts no thread in such a master.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable
from typing import Any, Final

from replikv.errors import ConfigurationError

__all__ = ["call_after_fork", "check_threads", "forks_without_hooks", "is_loaded", "will_fork"]

_after_fork: Final[list[Callable[[], object]]] = []
_application_hook: Final[list[Callable[[], object]]] = []
"""The application's own ``uwsgi.post_fork_hook``, if it has one."""


def _server() -> Any:
    """Return the ``uwsgi`` module, which the server builds in."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "worker_id") and hasattr(module, "opt") else None


def is_loaded() -> bool:
    """Return whether this process belongs to uWSGI."""
    return _server() is not None


def will_fork() -> bool:
    """Return whether this is the uWSGI process from which workers are forked."""
    server = _server()
    if server is None or server.worker_id() or server.mule_id() or getattr(server, "i_am_the_spooler", bool)():
        return False
    return bool(server.masterpid() or server.numproc > 1)


def forks_without_hooks() -> bool:
    """Return whether this process will be forked without Python's fork hooks being called."""
    return will_fork() and not _is_enabled("py-call-uwsgi-fork-hooks")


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


def call_after_fork(function: Callable[[], object]) -> None:
    """Call a function in each worker after uWSGI has forked it, before it serves any request."""
    server = _server()
    if not isinstance(server, _ModuleWithSharedHook):
        _application_hook[:] = filter(None, [vars(server).get("post_fork_hook")])
        vars(server)["post_fork_hook"] = _run_hooks  # uWSGI reads the module's dict directly
        server.__class__ = _ModuleWithSharedHook
    _after_fork.append(function)


def _run_hooks() -> None:
    try:
        for function in (*_after_fork, *_application_hook):
            function()
    except KeyboardInterrupt:
        # The master stops workers with SIGINT. uWSGI would only log this exception, and then serve requests.
        raise SystemExit(0) from None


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
