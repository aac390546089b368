"""Runs commands on a pseudo-terminal."""

import contextlib
import os
import pty
import sys
import termios
import threading

from replikv.cli import main

__all__ = ["on_terminal"]


def on_terminal(monkeypatch, *words):
    """Run a command whose output is an 80-column terminal, and return what it wrote there."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, 80))
    written = []

    def read():
        with contextlib.suppress(OSError):  # the other side is closed, and everything is read
            while True:
                written.append(os.read(ours, 10_000))

    reader = threading.Thread(target=read)
    reader.start()
    with monkeypatch.context() as patched, open(theirs, "w", encoding="utf-8") as terminal:
        patched.setattr(sys, "stdout", terminal)
        patched.setattr(sys, "stderr", terminal)
        patched.setenv("TERM", "xterm")
        patched.setenv("COLUMNS", "80")  # rich measures the process's own terminal
        main([*words])
    reader.join()
    os.close(ours)
    return b"".join(written).decode()
