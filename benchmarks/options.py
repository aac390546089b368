"""The command-line options and the cleanup that ``python -m benchmarks`` and ``python -m benchmarks.memory`` share."""

import argparse
import contextlib
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.children import kill_children

__all__ = ["add_common_options", "scratch_directory"]


def add_common_options(parser: argparse.ArgumentParser) -> None:
    """Add ``--directory`` and ``--baseline``."""
    parser.add_argument("--directory", type=Path, help="where to write data (default: the system temp directory)")
    parser.add_argument(
        "--baseline", type=_checkout, metavar="DIR", help="a checkout of another version of replikv to compare with"
    )


def _checkout(text: str) -> Path:
    """Check for the package, because Python would otherwise import the installed one and compare it with itself."""
    if not Path(text, "replikv", "__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} does not contain a replikv package")
    return Path(text)


@contextlib.contextmanager
def scratch_directory(parent: Path | None) -> Iterator[Path]:
    """Yield an empty directory. On exit, kill any remaining child processes and delete it, even after SIGTERM."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="replikv-benchmark-", dir=parent) as directory:
        try:
            yield Path(directory)
        finally:
            kill_children()
