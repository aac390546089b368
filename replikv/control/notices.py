"""Passes a worker's finding to ``doctor`` through a file, for when its processes share nothing but the data directory.

The worker rewrites its notice for as long as the problem lasts, so the notice of a killed worker expires.
Despite the file's name, its text counts as a problem, unlike the results of the ``notices`` call.
"""

import contextlib
import time
from pathlib import Path
from typing import Final

from replikv.storage.ownership import write_file

__all__ = ["post_notice", "read_notices"]

NAME: Final = "notice"

LIFETIME_S: Final = 10.0

BYTES_MAX: Final = 16 * 1024


def post_notice(slot: Path, text: str) -> None:
    """Replace the notice in a worker slot's directory, or remove it if the text is empty. Blocks."""
    with contextlib.suppress(OSError):  # the worker also logs the text
        if text:
            write_file(temporary := slot / f"{NAME}.tmp", text.encode(errors="replace"))
            temporary.replace(slot / NAME)
        else:
            (slot / NAME).unlink()


def read_notices(data_dir: Path) -> list[str]:
    """Return the current notices of this directory's workers, without duplicates. Blocks."""
    texts = []
    with contextlib.suppress(OSError):
        for path in sorted((data_dir / "workers").glob(f"[1-9]*/{NAME}")):
            with contextlib.suppress(OSError):
                if path.is_file() and abs(time.time() - path.stat().st_mtime) < LIFETIME_S:
                    with path.open("rb") as file:
                        texts.append(file.read(BYTES_MAX).decode(errors="replace"))
    return list(dict.fromkeys(filter(None, texts)))
