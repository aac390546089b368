"""The ``replikv page`` command, which serves a running peer's dashboard to browsers on this host."""

import argparse
import errno
import os
import secrets
import signal
import socket
from pathlib import Path
from typing import Final
from urllib.parse import quote

from replikv.cli.escapes import echo
from replikv.errors import AddressError, ConfigurationError
from replikv.project.directory import default_data_dir

__all__ = ["add_page"]

HOST: Final = "127.0.0.1"

PORT: Final = 7080

TOKEN_VARIABLE: Final = "REPLIKV_PAGE_TOKEN"  # noqa: S105 - the name of an environment variable

DESCRIPTION: Final = """\
Serve a live dashboard for a running cluster, showing its settings, jobs, members, keys, locks and problems. The
dashboard runs in its own process and listens on 127.0.0.1 until Ctrl-C. It can be started before the peer, and
reconnects if the peer restarts.

Open the link that this command prints. It contains a token, without which the dashboard shows nothing, unless you pass
--public. With --write, anyone who has the link can also change settings, keys and jobs. The token is taken from the
REPLIKV_PAGE_TOKEN environment variable, which needs at least 16 characters. If that is not set, a new token is
generated at each start.

Changes are recorded as made by "token holder". To record each user's name, mount the dashboard behind your
application's login instead; see docs/dashboard.md.

To view the dashboard of another host, forward the port: ssh -L 7080:127.0.0.1:7080 HOST
"""


def add_page(parser: argparse.ArgumentParser) -> None:
    """Add the description, arguments and handler of the ``page`` subcommand to its parser."""
    parser.description = DESCRIPTION
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help="the running peer's data_dir or socket (default: REPLIKV_DATA_DIR, then a peer in .replikv)",
    )
    parser.add_argument("--port", type=int, default=PORT, help=f"the port, or 0 for any free port (default: {PORT})")
    parser.add_argument("--write", action="store_true", help="let users with the token change settings, keys and jobs")
    readers = parser.add_mutually_exclusive_group()
    readers.add_argument("--private", action="store_true", help="require the token for reading (the default)")
    readers.add_argument("--public", action="store_true", help="let every user of this host read without the token")
    parser.set_defaults(run=_serve)


def _serve(options: argparse.Namespace) -> int:
    """Serve the dashboard until stopped by a signal. Raise ReplikvError on failure."""
    options.data_dir = options.data_dir or default_data_dir()
    if options.data_dir is None:
        raise ConfigurationError("specify the running peer's data_dir with --data-dir DIR or REPLIKV_DATA_DIR")
    try:
        import uvicorn  # noqa: PLC0415 - the dependencies are optional

        from replikv.web import status_page  # noqa: PLC0415
    except ModuleNotFoundError as exc:
        if exc.name not in {"starlette", "uvicorn"}:
            raise
        raise ConfigurationError(f"the dashboard needs the package {exc.name}: pip install 'replikv[web]'") from exc
    token = (os.environ.get(TOKEN_VARIABLE) or secrets.token_urlsafe()) if options.write or not options.public else None
    page = status_page(options.data_dir, token=token, private=not options.public, read_only=not options.write)
    with _listen(options.port) as listener:
        address = f"http://{HOST}:{listener.getsockname()[1]}/"
        echo(f"The dashboard is at {address}{f'#token={quote(token)}' if token else ''}", flush=True)
        # Uvicorn shuts down on these signals and then re-raises them to the previous handler.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: None)
        config = uvicorn.Config(page, log_level="warning", lifespan="off", timeout_graceful_shutdown=1)
        uvicorn.Server(config).run(sockets=[listener])
    return 0


def _listen(port: int) -> socket.socket:
    try:
        return socket.create_server((HOST, port))
    except (OSError, OverflowError) as exc:
        number, reason = (exc.errno, exc.strerror) if isinstance(exc, OSError) else (errno.EINVAL, exc)
        raise AddressError(
            number, f"cannot serve the dashboard at {HOST}:{port} ({reason}); choose another --port"
        ) from exc
