"""The README's commands, and the links in all pages. tests/multiprocess/test_shop.py runs the README's programs."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text("utf-8")


def blocks(language: str, text: str = README) -> list[str]:
    """The blocks of code in a language."""
    return re.findall(rf"^```{language}\n(.*?)^```$", text, flags=re.MULTILINE | re.DOTALL)


def test_the_readme_has_one_setup_and_one_test_command() -> None:
    """There are two command lines, which .ci/run and other programs read."""
    assert [
        "python -m venv .venv && .venv/bin/pip install -e '.[cli]' && .venv/bin/replikv demo",
        ".venv/bin/pip install -e '.[test]' && .venv/bin/pytest",
    ] == [line for block in blocks("sh") for line in block.splitlines()]


def anchors(page: Path) -> set[str]:
    """The anchors of a page: its headings, as GitHub writes them."""
    headings = re.findall(r"^#+ (.+)$", page.read_text("utf-8"), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize(
    "page",
    [
        "README.md",
        "CONTRIBUTING.md",
        "CHANGELOG.md",
        "SECURITY.md",
        "examples/README.md",
        "tests/README.md",
        *sorted(page.relative_to(ROOT).as_posix() for page in (ROOT / "docs").rglob("*.md")),
    ],
)
def test_link_targets_exist(page: str) -> None:
    """The file of every relative link exists, and has the linked heading."""
    links = re.findall(r"\]\(([^)#:]*)(?:#([^)]+))?\)", (ROOT / page).read_text("utf-8"))
    targets = [((ROOT / page).parent / link if link else ROOT / page, anchor) for link, anchor in links]
    assert [] == [str(file) for file, _ in targets if not file.exists()]
    assert [] == [f"{file}#{anchor}" for file, anchor in targets if anchor and anchor not in anchors(file)]
