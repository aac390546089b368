"""The index of the manual is complete."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def test_the_index_lists_every_page_once() -> None:
    """A new page needs a row in docs/README.md, and a row needs its page."""
    sections = (DOCS / "README.md").read_text("utf-8").partition("\n## ")[2]
    pages = {path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md")} - {"README.md"}
    assert sorted(pages) == sorted(re.findall(r"\]\(([\w/-]+\.md)\)", sections))
