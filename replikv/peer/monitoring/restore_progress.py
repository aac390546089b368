"""Reports the progress of a peer that restores its state from its disk, if that takes long."""

from __future__ import annotations

from typing import Final

import trio

from replikv.process.logs import get_logger

__all__ = ["RestoreProgress"]

REPORT_AFTER_S: Final = 1.0
"""The time until the first line is logged."""
PAUSE_S: Final = 10.0
"""The time between two later lines."""


class RestoreProgress:
    """The progress of one start. A quick start logs nothing."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._began = trio.current_time()
        self._report_at = self._began + REPORT_AFTER_S
        self._took_s = 0.0
        self._progress = "it has just begun"
        self._log = get_logger("peer", node=node_id)

    def report(self, progress: str) -> None:
        """Note the progress, and log it if a line is due."""
        self._progress = progress
        now = trio.current_time()
        self._took_s = now - self._began
        if now >= self._report_at:
            self._report_at = now + PAUSE_S
            self._log.info("restoring state", progress=progress, seconds=round(self._took_s, 1))

    @property
    def is_slow(self) -> bool:
        """Whether the start takes long enough to be reported."""
        return self._took_s >= REPORT_AFTER_S

    def diagnosis(self) -> str:
        """The doctor's sentence, from any thread."""
        return f"{self._node_id} has been restoring its state from its disk for {self._took_s:.1f} s: {self._progress}"
