"""The benchmark of each feature's cost, run as a user would run it, but too briefly to be accurate."""

import shutil
from pathlib import Path

import pytest

from benchmarks.features import Cost, measure_features


@pytest.mark.slow
def test_each_feature_is_measured_on_the_leader_and_on_a_follower(tmp_path: Path) -> None:
    """This fails if a change to replikv breaks the way in which the benchmark disables a feature."""
    section = measure_features(tmp_path, rounds=2)

    features = ["divergence alarm", "sessions", "history", "limits", "secret"]
    if shutil.which("openssl"):  # makes the certificate
        features.append("TLS")
    expected = [(feature, member) for member in ("leader", "follower") for feature in features]
    assert expected == [(row[0], row[1]) for row in section.rows]


def test_a_cost_is_the_median_of_the_differences() -> None:
    """Each measurement window is paired with an adjacent one, so that background load affects both equally."""
    cost = Cost.of([3.0, 30.0, 4.0, 5.0, 3.5], [1.0, 28.0, 2.0, 3.0, 1.5])

    assert Cost(2.0, 2.0, 2.0) == cost
    assert 2.0 == cost.cell()


def test_a_cost_within_the_noise_is_shown_as_an_upper_bound() -> None:
    """So is a cost below 0.1, so that the table claims no more than was measured."""
    noisy = Cost.of([float(value) for value in range(-40, 60)], [0.0] * 100)

    assert noisy.low < 0 < noisy.median < noisy.high < 59
    assert "under 20.0" == Cost(9.5, -1.0, 19.96).cell()
    assert "under 0.1" == Cost(0.04, 0.03, 0.05).cell()
