"""The parts of tools/compatibility.py."""

CONFIGURATION = "tests/compatibility.toml"
