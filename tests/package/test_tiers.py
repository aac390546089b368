"""The markers that divide the suite into tiers, applied by the real conftest.py to a sample module."""

import re

import pytest
from support.sample_suite import run_samples

pytestmark = pytest.mark.slow

SAMPLE = """
import pytest
from support.tiers import long, slow

CASES = pytest.mark.parametrize("case", [slow("s"), "a", "b", "c", long("l")])

@pytest.mark.portable
def test_whole(): ...

@pytest.mark.fast_cases("b")
@CASES
def test_named(case): ...

@pytest.mark.fast_cases(first=2)
@CASES
def test_counted(case): ...

@pytest.mark.slow
@pytest.mark.slow_cases(every=2)
@CASES
def test_sweep(case): ...
"""


def collect(directory, source, *arguments):
    return run_samples(directory, {"test_sample.py": source}, "-n0", "-q", "--collect-only", *arguments).stdout


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], "named[b] counted[a] counted[b]"),
        (["-m", "portable"], "whole named[a] named[c] counted[c]"),
        (["-m", "slow"], "whole named[s] named[a] named[c] counted[s] counted[c] sweep[s] sweep[b]"),
        (["-m", "long"], "named[l] counted[l] sweep[a] sweep[c] sweep[l]"),
    ],
    ids=["fast", "portable", "slow", "long"],
)
def test_the_markers_move_cases_to_the_next_tier(tmp_path, arguments, expected):
    assert expected.split() == re.findall(r"::test_(\S+)", collect(tmp_path, SAMPLE, *arguments))


def test_mistakes_fail_the_collection(tmp_path):
    output = collect(tmp_path, SAMPLE.replace('fast_cases("b")', 'fast_cases("typo")').replace("portable", "long"))
    assert "test_named: the marker names ['typo'], but must choose from ['a', 'b', 'c']" in output
    assert "test_whole: give every test a case in the fast or slow tier" in output
    assert "1 error" in output
