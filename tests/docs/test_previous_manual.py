"""The code in the previous release's manual works with the current package, by the rules in ``support.pages``.

Code that is still in the manual unchanged already runs in ``test_docs.py``, or for the README in
``tests/multiprocess/test_shop.py``, so only the long tier repeats it here.
"""

import ast
import asyncio
import contextlib
import dataclasses
from pathlib import Path

import pytest
from support import pages
from support.pages import ROOT
from support.programs import run_program
from support.releases import LATEST, check_out
from support.tiers import long

BREAKS: dict[str, str] = {}
"""The blocks that a deliberate change has broken, as in ``{"docs/map.md:31": "Replace `old` with `new`."}``.

The key has the line of the block's opening fence in the release, and the value quotes the changelog's upgrade step.
Empty this table after a release.
"""


@dataclasses.dataclass
class Manual:
    root: Path
    breaks: dict[str, str]
    everything: bool = False
    """Whether to include the code that is still in the current manual."""

    def blocks(self):
        paths = [self.root / "README.md", *sorted(self.root.glob("docs/*.md"))]
        names = [path.relative_to(self.root).as_posix() for path in paths]
        return [block for name in names for block in pages.blocks_of(name, root=self.root)]

    def to_run(self, kind):
        blocks = [block for block in self.blocks() if block.kind == kind]
        return [block for block in blocks if self.everything or str(block) in self.breaks or not self.is_current(block)]

    def pages_to_run(self, api):
        return sorted({block.page for block in self.to_run(api)})

    def is_current(self, block):
        """Return whether the current page has the same code. A fragment also depends on its setup and neighbours."""
        if not (ROOT / block.page).exists():
            return False
        (code, setup), (current_code, current_setup) = (inputs_of(block, root) for root in (self.root, ROOT))
        return block.code in current_code if block.kind == "program" else (code, setup) == (current_code, current_setup)

    @contextlib.contextmanager
    def checking(self, block):
        """Require the block to fail if it is listed as broken, and to succeed otherwise."""
        try:
            yield
        except Exception as error:
            if str(block) not in self.breaks:
                error.add_note(f"Fix the package so that {block} of the previous release works, or add it to BREAKS.")
                raise
        else:
            assert str(block) not in self.breaks, f"{block} works; remove it from BREAKS"


def inputs_of(block, root):
    code = [other.code for other in pages.blocks_of(block.page, root=root) if other.kind == block.kind]
    setup = pages.setup_of(block.page, root)
    return code, setup.read_text("utf-8") if setup.exists() else ""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The release's pages and their setup. Its package is extracted too, but never imported."""
    return check_out(LATEST, tmp_path_factory.mktemp("manual") / LATEST, "README.md", "docs/*.md", "tests/docs/setup")


@pytest.fixture(params=["changed", long("everything")])
def manual(request, released):
    return Manual(released, BREAKS, everything=request.param == "everything")


async def test_the_trio_fragments_run(manual, tmp_path_factory, autojump_clock):
    for page in manual.pages_to_run("trio"):
        await pages.run_on_trio(page, tmp_path_factory.mktemp("page"), manual.root, manual.checking)


def test_the_asyncio_fragments_run(manual):
    for page in manual.pages_to_run("asyncio"):
        asyncio.run(pages.run_on_asyncio(page, manual.root, manual.checking))


def test_the_threads_fragments_run(manual):
    for page in manual.pages_to_run("threads"):
        pages.run_on_threads(page, manual.root, manual.checking)


@pytest.mark.slow
def test_the_complete_programs_run(manual, tmp_path_factory):
    for block in manual.to_run("program"):
        code = block.code
        if block.page == "README.md":  # its program runs until the reader stops it
            code = code.replace("await trio.sleep_forever()", "pass")
        with manual.checking(block):
            run_program(code, tmp_path_factory.mktemp("program"))


def imports_from_replikv(block):
    for node in ast.walk(ast.parse(block.code)):
        if isinstance(node, ast.Import | ast.ImportFrom) and (line := ast.unparse(node)).split()[1].startswith(
            "replikv"
        ):
            yield line


@pytest.mark.slow
def test_the_other_blocks_find_what_they_import(released):
    """Project files need the servers and steps of a feature's own tests, which follow the current manual."""
    pytest.importorskip("django")
    manual = Manual(released, BREAKS)
    for block in manual.blocks():
        if block.kind in ("file", "skipped"):
            with manual.checking(block):
                exec("\n".join(imports_from_replikv(block)), {})


def test_every_break_names_a_block_and_has_an_upgrade_step(released):
    assert set(BREAKS) <= {str(block) for block in Manual(released, BREAKS).blocks()}
    latest_section = " ".join((ROOT / "CHANGELOG.md").read_text("utf-8").split("\n## ")[1].split())
    assert [] == [block for block, step in BREAKS.items() if not step or step not in latest_section]


def test_a_block_must_fail_exactly_if_it_is_listed(tmp_path):
    (tmp_path / "docs").mkdir()
    (tmp_path / "README.md").touch()
    fragments = [f"```python\n# threads\nstore.{name}\n```\n" for name in ("removed", "revision")]
    (tmp_path / "docs/map.md").write_text("".join(fragments), "utf-8")

    test_the_threads_fragments_run(Manual(tmp_path, {"docs/map.md:1": "step"}))
    with pytest.raises(AttributeError, match=r"docs/map\.md:1 of the previous release"):
        test_the_threads_fragments_run(Manual(tmp_path, {}))
    with pytest.raises(AssertionError, match=r"docs/map\.md:5 works"):
        test_the_threads_fragments_run(Manual(tmp_path, {"docs/map.md:1": "step", "docs/map.md:5": "step"}))
