"""Statements in the manual's prose that its code blocks do not demonstrate."""

import dataclasses
import pydoc
import re

import pytest
import trio
from support import pages
from support.pages import ROOT
from support.polling import until
from support.programs import run_program

from replikv import Cluster, Settings
from replikv.peer.snapshots.taking import SnapshotTaker
from replikv.recipes.jobs.job import CRASH_REPEATS, REPEATS_MAX
from replikv.storage.memory import VolatileStorage

PAGES = {path.stem: " ".join(path.read_text("utf-8").split()) for path in sorted((ROOT / "docs").glob("*.md"))}


def lines_in(paths) -> int:
    return sum(path.read_bytes().count(b"\n") for path in paths)


@pytest.mark.slow
def test_the_quickstart_example_imports_the_core_and_nothing_that_a_reader_can_skip(tmp_path):
    sentences = re.search(r"The core is (.*?) You can skip (.*?) and the integ", PAGES["architecture"])
    core, skipped = ({*re.findall(r"`(\w+)/`", sentence)} for sentence in sentences.groups())
    skipped |= {"limits", "openfeature", "opentelemetry", "prometheus"}
    program = (ROOT / "examples" / "quickstart.py").read_text("utf-8") + "import sys\nprint(*sys.modules)\n"

    imported = {*re.findall(r"\breplikv\.(\w+)", run_program(program, tmp_path).splitlines()[-1])}

    assert (set(), set()) == (core - imported, skipped & imported)
    package = ROOT / "replikv"
    modules = [*package.rglob("*.py")]
    unused = [path for path in modules if path.relative_to(package).parts[0].removesuffix(".py") in skipped]
    assert "over 40% of the code" in PAGES["architecture"]
    assert lines_in(unused) > 0.4 * lines_in(modules)


async def test_a_task_in_a_nursery_inside_the_cluster_can_write_during_its_cleanup(autojump_clock):
    [block] = [block for block in pages.blocks_of("docs/choosing-an-api.md", "trio") if "finally" in block.code]
    exec(block.compiled(), names := {"trio": trio})
    cluster = Cluster("a")
    positions = []

    async def consume(store, documented=names["consume"]):
        try:
            await documented(store)
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(1)  # long enough for a cancelled peer to stop
                positions.append(await store.get("position"))

    names["consume"] = consume
    with trio.move_on_after(10):
        await names["serve"](cluster)

    assert [42] == positions


async def test_a_watch_takes_a_prefix_unless_it_is_given_a_key(autojump_clock):
    async with Cluster("a") as cluster:
        store = cluster.store
        async with store.watch("pool/size") as by_prefix, store.watch(key="pool/size") as by_key:
            await store.put("pool/size_max", 20)
            await store.put("pool/size", 10)
            assert ["pool/size_max", "pool/size"] == [(await anext(watch)).key for watch in (by_prefix, by_key)]


@pytest.mark.parametrize(
    ("section", "prefix", "cache"),
    [("Keeping a consistent cache", "routes/", "routes"), ("Resuming a watch", "orders/", "index")],
    ids=["cache", "resuming"],
)
async def test_a_coalesced_recipe_survives_the_deletion_of_a_key_that_it_never_saw(
    autojump_clock, section, prefix, cache
):
    [block] = pages.blocks_of("docs/watches.md", section)
    code = block.code.replace(") as changes:", ", coalesce=True) as changes:")
    code = re.sub(r"( +)if change.last:\n.*\n", r"\g<0>\1await resume.wait()\n", code)  # makes the reader slow
    assert all(edit in code for edit in ("coalesce=True", "resume.wait()"))
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        store, resume = cluster.store, trio.Event()
        names = {"store": store, "resume": resume}
        await store.put(f"{prefix}old", 1)
        nursery.start_soon(eval, dataclasses.replace(block, code=code).compiled(), names)
        await until(lambda: names.get(cache))

        await store.put(f"{prefix}brief", 2)
        await store.delete(f"{prefix}brief")
        await store.put(f"{prefix}new", 3)
        resume.set()

        await until(lambda: f"{prefix}new" in names[cache])
        assert {f"{prefix}old": 1, f"{prefix}new": 3} == names[cache]
        nursery.cancel_scope.cancel()


async def test_on_change_is_called_at_startup_only_if_there_is_a_value(autojump_clock):
    cluster, called = Cluster("a"), set()
    cluster.bind("bound/", dataclasses.make_dataclass("Pool", [("size", int, 1)])())
    for key in ("bound/", "bound/size", "empty/", "missing"):
        cluster.on_change(key)(lambda key=key: called.add(key))

    async with cluster:
        await trio.sleep(10)
        assert {"bound/", "bound/size"} == called


@pytest.mark.parametrize(("snapshot_bytes", "entries"), [(0, 5_000), (25_600_000, 50_000)])
async def test_snapshots_are_due_at_the_documented_intervals(autojump_clock, snapshot_bytes, entries):
    taker = SnapshotTaker(VolatileStorage(), Settings(), trio.Lock(), lambda _: None, lambda: None)
    taker.last_bytes = snapshot_bytes

    assert [False, True] == [taker.due(0, entries - 1), taker.due(0, entries)]
    assert re.search(rf"\b{entries:,}", PAGES["settings"].partition("## Snapshots")[2].partition("##")[0])


def test_the_documented_limits_on_repeats_are_real():
    assert f"repeated at most {REPEATS_MAX} times" in PAGES["jobs"]
    assert (3, True) == (CRASH_REPEATS, "only three of those repeats" in PAGES["jobs"])


def test_the_documented_rates_follow_from_the_advised_write_rate():
    [advised] = map(int, re.findall(r"(\d+) writes a second", PAGES["production"]))
    for page in ("map", "queues"):
        assert f"advised [{advised} writes a second]" in PAGES[page]
    assert f"about {advised / 6:.0f} items a second with one consumer, or {advised / 7:.0f} with" in PAGES["queues"]
    assert f"only {Settings().leases_max // 3600} new keys a second" in PAGES["map"]


def test_only_the_contents_link_to_the_api_index():
    """In the repository, api.md has only signatures, so a page gives the facts or names the docstring."""
    assert ["README"] == [name for name, text in PAGES.items() if "](api.md" in text]


@pytest.mark.slow
@pytest.mark.parametrize("name", re.findall(r'`help\("([\w.]+)"\)`', " ".join(PAGES.values())))
def test_help_finds_the_docstring_that_a_page_names(name):
    documented = pydoc.locate(name)
    assert documented is not None
    assert documented.__doc__
