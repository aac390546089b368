"""The classes of the faces and their public names, as the generator knows them."""

import importlib
import sys
from pathlib import Path

import replikv

sys.path.insert(0, str(Path(replikv.__file__).parents[1] / "tools"))
generator = importlib.import_module("generate_apis")

CLASSES = [*generator.MODULE_OF, "Watch"]


def api_class(api, name):
    """The class of a face, as applications import it."""
    package = generator.package_of(name) if name in generator.MODULE_OF else "replikv"
    return getattr(importlib.import_module(package.replace("replikv", f"replikv.{api}", 1)), name)


def public(cls):
    """The public names of a class, and the fields of its objects."""
    fields = {field for field, *_ in generator.fields_of(cls.__name__, cls)} if cls.__module__.count(".") else set()
    return {name for name in dir(cls) if not name.startswith("_")} | fields
