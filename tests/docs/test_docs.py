"""Code in the documentation works: whole programs run, and fragments give the shown results."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CodeType
from typing import Any

import pytest
import trio
from support.programs import run_program
from trio.testing import MockClock

import replikv
from replikv import Cluster, recipes
from replikv.testing.simulator.planted import CATALOGUE

ROOT = Path(__file__).parents[2]

SHOWN_S = 30.0
"""What a page shows as going on for ever ends then, by the mock clock."""


@dataclasses.dataclass(frozen=True)
class Block:
    """A block of Python on a page."""

    page: str
    line: int
    code: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def is_program(self) -> bool:
        return any(text in self.code for text in ("trio.run(", "asyncio.run(", "from replikv.blocking import"))

    @property
    def is_file(self) -> bool:
        """Whether it is a file of the reader's project. tests/testing/test_isolation.py runs those."""
        return re.match(r"# \w+\.py\n", self.code) is not None

    def compiled(self) -> CodeType:
        """Compile the block as the body of a coroutine, so that it may use ``await``."""
        code: CodeType = compile(self.code, str(self), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        return code


def blocks_of(path: Path) -> list[Block]:
    text = path.read_text("utf-8")
    return [
        Block(path.relative_to(ROOT).as_posix(), text[: found.start()].count("\n") + 1, textwrap.dedent(found[2]))
        for found in re.finditer(r"^( *)```python\n(.*?)^\1```$", text, re.MULTILINE | re.DOTALL)
    ]


BLOCKS = [block for path in sorted((ROOT / "docs").rglob("*.md")) for block in blocks_of(path)]


# -- the objects that fragments use ------------------------------------------------------------------------------------


class Bank(replikv.StateMachine):
    """A minimal state machine of the reader: a list of its commands."""

    def __init__(self) -> None:
        self.told: list[bytes] = []

    def apply(self, position: int, command: bytes) -> bytes:
        self.told.append(command)
        return b""

    def snapshot(self) -> Iterator[bytes]:
        return iter(list(self.told))

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.told = list(chunks)


async def do_something(*_: object) -> str:
    """Stands for code of the application."""
    await trio.sleep(0.1)
    return "done"


GIVEN: dict[str, object] = {
    **{name: getattr(replikv, name) for name in replikv.__all__},
    **dict.fromkeys(("call", "compute", "make_report", "run", "schedule", "send", "serve", "work"), do_something),
    "trio": trio,
    "dataclasses": dataclasses,
    "Bank": Bank,
    "get_asgi_application": object,
    "bookmark": 0,
    "result": 42,
    "split_name": dict,
}
"""What a reader has by then, by the names that pages give it."""

STORED = {"accounts/alice": 100, "lock": "somebody", "users/ann": {"schema-version": 1, "name": "Ann", "email": None}}

ONLY_COMPILED = {
    "docs/environment.md": "its programs need their servers: tests/multiprocess/test_shop.py",
    "docs/commands.md": "it imports the reader's application: tests/cluster/test_connect.py",
    "docs/etcd.md": "it listens at a port that another program may have, and takes certificates",
    "docs/backup.md": "it writes files in threads, which no mock clock waits for",
    "docs/recovery.md": "it takes the directory of a peer that has lost its majority",
    "docs/security.md": "it takes certificates",
    "docs/operating.md": "it runs until the process is told to end",
    "docs/reliability.md": "it shows a part of the catalogue of planted bugs",
    "docs/test-tools.md": "what the network and the disk are to be used for is left to the reader",
}
"""Page -> why what it shows cannot run here."""


async def take_part(cluster: Cluster) -> None:
    """Two other parties and some mails, for which some fragments wait."""

    async def come() -> None:
        barrier = recipes.Barrier(cluster.store, "phase", 3)
        await barrier.wait()
        async with barrier:
            pass

    async with trio.open_nursery() as nursery:
        nursery.start_soon(come)
        nursery.start_soon(come)
        while True:
            await recipes.Queue(cluster.store, "mails").put("hello")
            await trio.sleep(1.0)


async def run_fragments(blocks: Iterable[Block], directory: Path) -> None:
    """Run the fragments one after the other, on a cluster of one."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        await cluster.store.update(STORED)
        nursery.start_soon(take_part, cluster)
        names: dict[str, Any] = {**GIVEN, "__name__": __name__, "cluster": cluster, "store": cluster.store}
        for block in blocks:
            code = block.code.replace('"/backups/', f'"{directory}/').replace('"state/', f'"{directory}/')
            with trio.move_on_after(SHOWN_S) as shown:
                result = eval(dataclasses.replace(block, code=code).compiled(), names)
                if inspect.iscoroutine(result):
                    await result
            assert not shown.cancelled_caught or "async for" in code, f"{block} waits for ever"
        nursery.cancel_scope.cancel()


# -- the tests ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("block", BLOCKS, ids=str)
def test_every_python_block_compiles(block: Block) -> None:
    """Each block can be compiled, also with ``await`` outside a function."""
    block.compiled()


@pytest.mark.slow
@pytest.mark.parametrize("block", [block for block in BLOCKS if block.is_program], ids=str)
def test_a_program_runs(block: Block, tmp_path: Path) -> None:
    """A complete program ends by itself, without an error."""
    run_program(block.code, tmp_path)


@pytest.mark.parametrize("page", sorted({block.page for block in BLOCKS} - set(ONLY_COMPILED)))
async def test_the_fragments_of_a_page_are_true(page: str, tmp_path: Path, autojump_clock: MockClock) -> None:
    """In the order of the page, the fragments have valid names and arguments, and the shown results."""
    blocks = [block for block in BLOCKS if block.page == page and not block.is_program and not block.is_file]
    await run_fragments(blocks, tmp_path)


PARTS = ["backup", "errors", "leases", "locks", "map", "queues", "state-machines", "typed-maps", "watches"]
"""Pages of what an application may use or leave."""


@pytest.mark.parametrize("part", PARTS)
def test_a_part_says_when_to_use_it_and_when_not(part: str) -> None:
    """The section also links an example, which a test runs."""
    text = (ROOT / "docs" / f"{part}.md").read_text("utf-8")
    assert re.search(r"^#+ .*([wW]hen to|When,|[wW]hich \w+ to use)", text, re.MULTILINE)
    assert re.search(r"^## .*[wW]hen not|^Do(?: not|n't)", text, re.MULTILINE)
    assert re.search(r"\]\((?:\.\./)+examples/\w+\.py\)", text)


def test_every_recipe_has_its_section() -> None:
    """This covers each class that takes a name, or the services of a store."""
    text = "".join((ROOT / "docs" / page).read_text("utf-8") for page in ("locks.md", "queues.md"))
    kinds = [getattr(recipes, name) for name in recipes.__all__ if name != "Run"]
    named = [kind.__name__ for kind in kinds if "name" in inspect.signature(kind.__init__).parameters]
    assert len(named) == 7
    assert {*named, "ServiceRegistry"} <= set(re.findall(r"^## (\w+)$", text, re.MULTILINE))


def test_every_error_is_explained() -> None:
    """Each error has a row on the page of errors, with its cause and what to do."""
    rows = re.findall(r"^\| `(\w+Error)` \|", (ROOT / "docs" / "errors.md").read_text("utf-8"), re.MULTILINE)
    raised = {name for name in replikv.__all__ if name.endswith("Error")} - {"ReplikvError"}
    assert set() == raised - set(rows)


def test_the_tests_that_pages_name_are_there() -> None:
    """This covers files, and tests in them by name."""
    text = "".join(path.read_text("utf-8") for path in [*sorted((ROOT / "docs").rglob("*.md")), ROOT / "SECURITY.md"])
    named = set(re.findall(r"`(tests/[\w/]+(?:\.py(?:::\w+)?)?)`", text))
    assert [] == [
        name
        for name in sorted(named)
        if not (ROOT / name.partition("::")[0]).exists()
        or f"def {name.partition('::')[2]}{'(' if '::' in name else ''}" not in _source(ROOT / name.partition("::")[0])
    ]


def test_the_bugs_that_pages_name_are_planted() -> None:
    """Bugs of the simulator are in its catalogue, others in the tests of the core and of the disk."""
    planted = re.findall(r"`(\w+)`", "".join(re.findall(r"\| ([^|]*) \|$", _bugs(), re.MULTILINE)))
    assert planted
    elsewhere = "".join(_source(path) for path in (ROOT / "tests").rglob("test_planted*.py"))
    known = {name.replace("-", "_") for name in CATALOGUE} | set(re.findall(r"^def (\w+)\(", elsewhere, re.MULTILINE))
    assert [] == [name for name in planted if name not in known]


def test_each_bug_that_others_had_has_a_test_of_its_own() -> None:
    """The table has the name of a test function, not only of a file."""
    rows = re.findall(r"^\| (\d+) \| [^|]+ \| ([^|]+) \|", _bugs(), re.MULTILINE)
    assert 40 == len(dict(rows))
    assert [] == [number for number, tests in rows if not all("::" in test for test in tests.split(", "))]


def _bugs() -> str:
    page = (ROOT / "docs" / "reliability.md").read_text("utf-8")
    return page[page.index("## Bugs that others had") : page.index("## What users see under faults")]


def _source(path: Path) -> str:
    return path.read_text("utf-8") if path.is_file() else "def "
