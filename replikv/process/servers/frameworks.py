"""The commands of Django and Flask, and the reloaders of their development servers."""

import os
import sys
from typing import Final

from replikv.process.main_thread import MainStack
from replikv.process.servers.adapter import Adapter, Role

__all__ = ["ADAPTER", "is_command"]


def _role(stack: MainStack) -> Role | None:
    reloaders = "werkzeug._reloader:restart_with_reloader", "django.utils.autoreload:restart_with_reloader"
    return Role.RELOADER if stack.runs(*reloaders) else None


def _is_runserver() -> bool:
    return "runserver" in " ".join(sys.argv[1:2])


def _is_development_server() -> bool:
    """These servers catch KeyboardInterrupt and exit normally, so Ctrl-C cannot be told from other exits."""
    return "WERKZEUG_SERVER_FD" in os.environ or ("django" in sys.modules and _is_runserver())


ADAPTER: Final = Adapter(
    ("django", "flask", "werkzeug"),
    _role,
    launchers=("django.core.management", "flask.cli"),
    is_impatient=_is_development_server,
)


def is_command() -> bool:
    """Return whether this process is running a Django or Flask command, other than the development server."""
    stack = MainStack()
    if stack.runs("django.core.management:execute"):
        return not _is_runserver()
    return stack.runs("flask.cli:main") and not stack.runs("flask.cli:run_command")
