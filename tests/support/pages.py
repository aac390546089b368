"""The Python blocks of the manual, and the rules that decide how each one is run.

- A block that starts with a file name, such as ``# shop/cluster.py``, is a file of the reader's project. The tests of
  the feature run it.
- A block that runs an event loop or imports ``replikv.blocking`` is a complete program.
- Any other block is a fragment. It uses trio unless it starts with ``# asyncio`` or ``# threads``. A page's fragments
  for one API run in order, in one namespace, on a single-peer cluster.
- A block below a ``<!-- not run: reason -->`` comment is only compiled.

``tests/docs/setup/<page>.py`` defines the placeholders that a page's fragments use. It may also define
``async def set_up(names, nursery)``, which runs before the trio fragments.

``root`` is the tree that has the pages and their setup, which may be that of a release. ``around(block)`` returns a
context manager in which that fragment runs.
"""

import ast
import asyncio
import contextlib
import dataclasses
import importlib
import inspect
import math
import os
import re
import runpy
import tempfile
import textwrap
from pathlib import Path

import trio

ROOT = Path(__file__).parents[2]
PACKAGES = {"trio": "replikv", "asyncio": "replikv.aio", "threads": "replikv.blocking"}

ENDLESS_S = 30.0
"""How long an ``async for`` loop in a trio fragment runs, by the mock clock."""


@dataclasses.dataclass(frozen=True)
class Block:
    page: str
    line: int
    code: str
    skipped: bool
    root: Path = ROOT

    def __str__(self):
        return f"{self.page}:{self.line}"

    @property
    def kind(self):
        """One of "skipped", "file" and "program", or the API of a fragment."""
        if self.skipped:
            return "skipped"
        if re.match(r"# [\w/.]+\.py\b", self.code):
            return "file"
        if any(text in self.code for text in ("trio.run(", "asyncio.run(", "from replikv.blocking import")):
            return "program"
        return found[1] if (found := re.match(r"# (asyncio|threads)\n", self.code)) else "trio"

    def compiled(self):
        """Compile the block with top-level ``await``, and with the line numbers of its page."""
        source = "\n" * self.line + self.code
        return compile(source, str(self.root / self.page), "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)


def blocks_of(page, *headings, root=ROOT):
    """Return the blocks of a page, or only those in the sections with these second-level headings."""
    text = (root / page).read_text("utf-8")
    sections = [re.search(rf"\n## {heading}\n.*?(?=\n## |\Z)", text, re.DOTALL).span() for heading in headings]
    return [
        Block(page, text[: found.start(2)].count("\n") + 1, textwrap.dedent(found[3]), bool(found[1]), root)
        for found in re.finditer(r"^( *<!-- not run: .+ -->\n)?( *)```python\n((?s:.*?))^\2```$", text, re.MULTILINE)
        if not headings or any(start <= found.start() < stop for start, stop in sections)
    ]


def files_of(page, *headings):
    """Return the code of the blocks that start with a file name, keyed by that name."""
    return {block.code.split()[1]: block.code for block in blocks_of(page, *headings) if block.kind == "file"}


def environment(directory, **variables):
    """Return the environment of a reader who works in ``directory`` and has set only these replikv variables."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("REPLIKV_")}
    return {**own, "HOME": str(directory), **variables}


def setup_of(page, root=ROOT):
    """Return the path of a page's setup, which need not exist."""
    return root / "tests/docs/setup" / f"{Path(page).stem.replace('-', '_')}.py"


def _namespace(page, api, root):
    package = importlib.import_module(PACKAGES[api])
    setup = setup_of(page, root)
    defined = runpy.run_path(str(setup)) if setup.exists() else {}
    return {
        "__name__": __name__,
        "asyncio": asyncio,
        "trio": trio,
        **{name: getattr(package, name) for name in package.__all__},
        **{name: value for name, value in defined.items() if not name.startswith("_")},
    }


def _fragments(page, api, directory, root):
    for block in blocks_of(page, root=root):
        if block.kind == api:
            yield dataclasses.replace(
                block, code=re.sub(r'"(/backups|state)/', f'"{Path(directory).as_posix()}/', block.code)
            )


async def _run(block, names):
    if inspect.iscoroutine(result := eval(block.compiled(), names)):
        await result


@contextlib.contextmanager
def _real_time_for_threads(block):
    """Stop the mock clock from jumping while a fragment waits for a thread, which it would mistake for being idle."""
    clock = trio.lowlevel.current_clock()
    before = clock.rate, clock.autojump_threshold
    if "to_thread" in block.code:
        clock.rate, clock.autojump_threshold = 1.0, math.inf
    try:
        yield
    finally:
        clock.rate, clock.autojump_threshold = before


async def run_on_trio(page, directory, root=ROOT, around=contextlib.nullcontext):
    names = _namespace(page, "trio", root)
    async with names["Cluster"]("a") as cluster, trio.open_nursery() as nursery:
        names.update(cluster=cluster, store=cluster.store)
        if set_up := names.get("set_up"):
            await set_up(names, nursery)
        for block in _fragments(page, "trio", directory, root):
            with around(block):
                with _real_time_for_threads(block), trio.move_on_after(ENDLESS_S) as scope:
                    await _run(block, names)
                assert not scope.cancelled_caught or "async for" in block.code, f"{block} waits forever"
        nursery.cancel_scope.cancel()


async def run_on_asyncio(page, root=ROOT, around=contextlib.nullcontext):
    names = _namespace(page, "asyncio", root)
    with tempfile.TemporaryDirectory() as directory:
        async with names["Cluster"]("a") as cluster:
            names.update(cluster=cluster, store=cluster.store)
            for block in _fragments(page, "asyncio", directory, root):
                with around(block):
                    await _run(block, names)


def run_on_threads(page, root=ROOT, around=contextlib.nullcontext):
    names = _namespace(page, "threads", root)
    with tempfile.TemporaryDirectory() as directory, names["Cluster"]("a") as cluster:
        names.update(cluster=cluster, store=cluster.store)
        for block in _fragments(page, "threads", directory, root):
            with around(block):
                assert eval(block.compiled(), names) is None, f"{block} uses await"
