"""docs/settings.md has every setting, with the default and the unit that the code has."""

from __future__ import annotations

import ast
import dataclasses
import re
from pathlib import Path

from replikv import Settings

PAGE = (Path(__file__).parents[2] / "docs" / "settings.md").read_text("utf-8")
ROWS = re.findall(r"^\| `(\w+)` \| ([^|]+) \| ([^|]+) \| ([^|]+) \|$", PAGE, re.MULTILINE)
UNITS = {"s": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def value_of(default: str) -> object:
    """The value of a cell of the page, such as ```False```, ``2,000``, ``0.1 s``, ``64 MiB`` or ``64 MiB/s``."""
    if default.startswith("`"):
        return ast.literal_eval(default.strip("`"))
    number, _, unit = default.replace(",", "").partition(" ")
    return float(number) * UNITS[unit.removesuffix("/s")] if unit else float(number)


def unit_of(name: str) -> str:
    """The unit at the end of a name."""
    if name.endswith("bytes_per_s"):
        return "bytes/s"
    if name.endswith("_s"):
        return "s"
    return "bytes" if re.search(r"_bytes(_max)?$", name) else ""


def test_the_page_has_every_setting_with_its_default() -> None:
    """Each setting is listed once."""
    defaults = {field.name: field.default for field in dataclasses.fields(Settings)}
    assert defaults == {name: value_of(default) for name, default, _, _ in ROWS}
    assert len(defaults) == len(ROWS)


def test_a_default_has_the_unit_of_its_name() -> None:
    """``_s`` means seconds and ``_bytes`` bytes. Counts have no unit."""
    for name, default, _, _ in ROWS:
        shown = default.partition(" ")[2]
        assert default == "`None`" or unit_of(name) == re.sub(r"[KMG]iB", "bytes", shown), name
