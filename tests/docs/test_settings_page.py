"""docs/settings.md gives the same defaults and units as the code, and the API reference explains every setting."""

import ast
import dataclasses
import inspect
import itertools
import re
from pathlib import Path

from replikv import Settings

PAGE = (Path(__file__).parents[2] / "docs" / "settings.md").read_text("utf-8")
ROWS = re.findall(r"^\| `(\w+)` \| ([^|]+) \|", PAGE, re.MULTILINE)
DEFAULTS = {field.name: field.default for field in dataclasses.fields(Settings)}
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


def test_the_page_gives_the_real_defaults() -> None:
    """Every row of its tables is a setting, and no setting is listed twice."""
    assert len(re.findall(r"^\| (?!Setting )", PAGE, re.MULTILINE)) == len(dict(ROWS)) > 0
    assert {name: DEFAULTS[name] for name, _ in ROWS} == {name: value_of(default) for name, default in ROWS}


def test_a_default_has_the_unit_of_its_name() -> None:
    """``_s`` means seconds and ``_bytes`` bytes. Counts have no unit."""
    for name, default in ROWS:
        shown = default.partition(" ")[2]
        assert default == "`None`" or unit_of(name) == re.sub(r"[KMG]iB", "bytes", shown), name


def test_the_text_names_only_real_settings() -> None:
    assert set() == set(re.findall(r"`([a-z]+(?:_[a-z]+)+)[`=]", PAGE)) - set(DEFAULTS)


def test_every_setting_has_a_docstring() -> None:
    """The page leaves the less common settings to the API reference, which is generated from these docstrings."""
    (definition,) = ast.parse(inspect.getsource(Settings)).body
    assert isinstance(definition, ast.ClassDef)
    documented = [
        ast.unparse(field.target)
        for field, following in itertools.pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr)
    ]
    assert list(DEFAULTS) == documented
