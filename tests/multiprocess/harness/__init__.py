"""Starts and controls the processes, servers and containers that these tests use."""

from pathlib import Path

PROGRAMS_DIR = Path(__file__).parents[1] / "programs"
