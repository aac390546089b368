"""The list of public modules in tools/public_modules.toml."""

import tomllib
from pathlib import Path

_LISTED = tomllib.loads((Path(__file__).parents[2] / "tools/public_modules.toml").read_text("utf-8"))

APIS = [package + module for package in _LISTED["apis"].values() for module in _LISTED["api_modules"]]
PUBLIC = [*APIS, *_LISTED["integrations"], *_LISTED["testing"], *_LISTED["other_paths"]]
CITED = _LISTED["cited"]


def public_names_of(module):
    return _LISTED["only"].get(module.__name__, module.__all__)
