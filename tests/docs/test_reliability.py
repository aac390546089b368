"""Every guarantee has a test, and the tests and planted bugs that the documentation names exist."""

import re

from support.pages import ROOT, blocks_of
from support.planted import CATALOGUE

GUIDE = "tests/README.md"
EXCLUSIONS = "tests/simulator-exclusions.md"


def section(page, title):
    """Return the text below a second-level heading, up to the next heading."""
    return (ROOT / page).read_text("utf-8").split(f"\n## {title}\n")[1].partition("\n#")[0]


def rows(title, page=GUIDE):
    """Return the cells of the table in a section of the guide, without the header."""
    lines = [line for line in section(page, title).splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line[1:-1].split("|")] for line in lines[2:]]


def names_test_functions(cell):
    return all(re.fullmatch(r"`tests/[\w/]+\.py::test_\w+`", test) for test in cell.split(", "))


def exists(name):
    path, _, function = name.partition("::")
    return (ROOT / path).exists() and (not function or f"def {function}(" in (ROOT / path).read_text("utf-8"))


def test_the_tests_that_pages_name_exist():
    """This covers directories, files and test functions."""
    pages = [*(ROOT / "docs").rglob("*.md"), ROOT / "SECURITY.md", *(ROOT / "tests").glob("*.md")]
    named = set(re.findall(r"`(tests/[\w/]+(?:\.md|\.py(?:::\w+)?)?)`", "".join(p.read_text("utf-8") for p in pages)))
    assert named
    assert [] == [name for name in sorted(named) if not exists(name)]


def test_the_guides_example_of_the_simulated_disk_runs():
    [block] = blocks_of(GUIDE, "The simulated disk")
    exec(block.compiled(), {})


def test_every_exclusion_of_the_simulator_names_existing_code():
    for title in ("Documented exceptions", "Preconditions", "Scope"):
        assert rows(title, EXCLUSIONS)
        for code, *_ in rows(title, EXCLUSIONS):
            for module, *functions in (re.findall(r"`(.+?)`", part) for part in code.split(";")):
                path = f"replikv/testing/simulator/{module}"
                assert [] == [name for name in ("", *functions) if not exists(f"{path}::{name}")], module


def test_every_documented_exception_of_the_simulator_quotes_the_guarantees():
    guarantees = " ".join((ROOT / "docs" / "guarantees.md").read_text("utf-8").split())
    text = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", guarantees).replace("**", "")
    for *_, exception in rows("Documented exceptions", EXCLUSIONS):
        quotes = re.findall(r'"(.+?)"', exception)
        assert quotes
        assert [] == [quote for quote in quotes if quote not in text]


def test_every_guarantee_has_a_test():
    bold = re.findall(r"^- \*\*(.+?)[.,]\*\*", section("docs/guarantees.md", "What replikv guarantees"), re.MULTILINE)
    guarantees = [re.sub(r"\[(.+)\]\(.+\)", r"\1", text) for text in bold]
    assert guarantees
    assert guarantees == [guarantee for guarantee, tests in rows("Guarantees") if names_test_functions(tests)]


def test_every_documented_fault_has_a_test():
    faults = re.findall(r"^- ", section("docs/reliability.md", "Behaviour under faults"), re.MULTILINE)
    assert len(faults) == sum(names_test_functions(tests) for _, tests in rows("Behaviour under faults")) > 0


def test_the_bugs_that_the_guide_names_are_planted():
    """Simulator bugs are in its catalogue, and the others are in the tests of the Raft core and the disk."""
    planted = [name for *_, cell in rows("Bugs found in other systems") for name in re.findall(r"`(\w+)`", cell)]
    elsewhere = "".join(path.read_text("utf-8") for path in (ROOT / "tests").rglob("test_planted*.py"))
    known = {name.replace("-", "_") for name in CATALOGUE} | set(re.findall(r"^def (\w+)\(", elsewhere, re.MULTILINE))
    assert planted
    assert [] == [name for name in planted if name not in known]


def test_each_bug_from_another_system_has_its_own_test():
    """The table names a test function, not just a file, and the manual gives the number of bugs."""
    bugs = {number: tests for number, _, tests, _ in rows("Bugs found in other systems")}
    assert 40 == len(bugs)
    assert [] == [number for number, tests in bugs.items() if not names_test_functions(tests)]
    assert f"{len(bugs)} bugs that were found" in section("docs/reliability.md", "The test suite")
