"""Reports progress when a peer is slow to restore its state from disk."""

from typing import Final

import trio

from replikv.process.logs import get_logger

__all__ = ["RestoreProgress"]

REPORT_AFTER_S: Final = 1.0
"""The delay before the first progress line is logged."""
PAUSE_S: Final = 10.0
"""The interval between subsequent progress lines."""


class RestoreProgress:
    """Tracks restore progress during startup. Nothing is logged if the restore is quick."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._began = trio.current_time()
        self._report_at = self._began + REPORT_AFTER_S
        self._took_s = 0.0
        self._progress = "just started"
        self._log = get_logger("peer", node=node_id)

    def report(self, progress: str) -> None:
        """Record the progress, and log it if enough time has passed since the last log message."""
        self._progress = progress
        now = trio.current_time()
        self._took_s = now - self._began
        if now >= self._report_at:
            self._report_at = now + PAUSE_S
            self._log.info("restoring state", progress=progress, seconds=round(self._took_s, 1))

    @property
    def is_slow(self) -> bool:
        """Whether the restore has taken long enough to be reported."""
        return self._took_s >= REPORT_AFTER_S

    def diagnosis(self) -> str:
        """Return the ``doctor()`` finding. This is safe to call from any thread."""
        return f"{self._node_id} has been restoring its state from its disk for {self._took_s:.1f} s: {self._progress}"
