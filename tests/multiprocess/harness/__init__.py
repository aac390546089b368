"""Starts and controls the processes, servers and containers that these tests use."""

from pathlib import Path

PROGRAMS_DIR = Path(__file__).parents[1] / "programs"

BUFFERED = {"PYTHONUNBUFFERED": ""}
"""The environment for a program that answers on stdout. Unbuffered, a long answer can lose its end to SIGSTOP."""
