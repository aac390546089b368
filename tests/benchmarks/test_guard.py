"""The regression guard for put throughput, which fails only if all of its attempts are too slow."""

from pathlib import Path

import pytest

from benchmarks.guard import ATTEMPTS, best_ratio, guard


@pytest.mark.parametrize(
    ("measured", "expected", "left"),
    [([0.4, 0.1, 0.1], 0.4, 2), ([0.1, 0.3, 0.5], 0.3, 1), ([0.1, 0.15, 0.05], 0.15, 0)],
)
def test_one_good_attempt_is_enough(measured: list[float], expected: float, left: int) -> None:
    """The guard stops at the first attempt that reaches the threshold. If none does, the best attempt counts."""
    assert len(measured) == ATTEMPTS
    ratios = iter(measured)

    assert expected == best_ratio(lambda: next(ratios), 0.2)
    assert left == len(list(ratios))


@pytest.mark.slow
def test_fast_puts_pass(tmp_path: Path) -> None:
    """The result shows the measured ratio next to the threshold."""
    ((ratio, bound),) = guard(tmp_path, seconds=0.05, rounds=1, ratio_min=0.0001).rows

    assert isinstance(ratio, float)
    assert ratio > 0.0001
    assert 0.0001 == bound


@pytest.mark.slow
def test_slow_puts_exit_with_an_error(tmp_path: Path) -> None:
    """The message includes the ratio and the threshold, and makes Python exit with status 1."""
    with pytest.raises(SystemExit, match=r"^Puts are too slow: .* replikv reaches \d.* and must reach 1000\. "):
        guard(tmp_path, seconds=0.05, rounds=1, ratio_min=1000)
