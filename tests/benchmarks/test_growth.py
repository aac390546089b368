"""The growth, failover and tail latency benchmarks, run as a user would run them, but too briefly to measure speed."""

from pathlib import Path

import pytest

from benchmarks.embedded import measure_embedded, measure_failover
from benchmarks.growth import constant, linear, measure_bindings, measure_growth
from benchmarks.restart import measure_restart
from benchmarks.tails import measure_tails


def test_a_constant_cost_is_predicted_by_the_mean_of_the_first_points() -> None:
    assert [None, None, 3.0, 3.0] == [point.expected for point in constant([(1, 2.0), (2, 4.0), (3, 9.0), (4, 1.0)], 2)]


def test_a_linear_cost_is_extrapolated_from_the_first_points() -> None:
    """The line passes through the first and last of those points, and never slopes downwards."""
    assert [None, None, None, 11.0] == [
        point.expected for point in linear([(0, 1.0), (1, 9.0), (2, 5.0), (5, 20.0)], 3)
    ]
    assert [None, None, 4.0] == [point.expected for point in linear([(0, 4.0), (1, 3.0), (2, 5.0)], 2)]


def test_binds_and_puts_are_measured_for_each_number_of_bound_objects() -> None:
    assert 3 * [[1, 2, 4]] == [[point.x for point in curve.points] for curve in measure_bindings((1, 2, 4)).curves]


@pytest.mark.slow
@pytest.mark.posix("kills process groups")
def test_growth_has_a_curve_for_each_quantity(tmp_path: Path) -> None:
    """Each curve has the points that were asked for, with positive values."""
    counts = (0, 1, 2)
    section = measure_growth(
        tmp_path, seconds=0.01, keys=(1, 10, 2000), members=(1, 3), learners=(0, 1), watchers=counts
    )

    by_axis = {curve.x: [point.x for point in curve.points] for curve in section.curves}
    assert {
        "keys": [1, 10, 2000],
        "voters": [1, 3],
        "learners": [0, 1],
        "watchers": [0, 1, 2],
    }.items() <= by_axis.items()
    assert 9 == len(section.curves)
    assert all(point.value > 0 for curve in section.curves for point in curve.points), str(section)


@pytest.mark.slow
@pytest.mark.posix("kills process groups")
def test_restart_time_is_measured_for_each_log_length(tmp_path: Path) -> None:
    assert [1, 10, 100] == [point.x for point in measure_restart(tmp_path, puts=(1, 10, 100)).points]


@pytest.mark.slow
@pytest.mark.posix("kills process groups")
def test_failover_is_measured_for_a_killed_stopped_and_replaced_leader(tmp_path: Path) -> None:
    rows = measure_failover(tmp_path, kills=1, stops=1).rows

    assert [("replikv", end, 1) for end in ("kill -9", "clean stop", "replaced")] == [row[:3] for row in rows[:3]]
    assert all(row[3] > 0 for row in rows)


@pytest.mark.slow
@pytest.mark.posix("kills process groups")
def test_the_embedded_benchmark_measures_all_five_figures(tmp_path: Path) -> None:
    """They cover a callback, two idle clusters and two busy leaders."""
    rows = measure_embedded(tmp_path, seconds=0.2, learners=1).rows

    assert 5 == sum(system == "replikv" and value > 0 for system, _, value in rows)


@pytest.mark.slow
@pytest.mark.posix("kills process groups")
def test_tail_latencies_include_a_snapshot_and_a_garbage_collection(tmp_path: Path) -> None:
    """A snapshot and a full garbage collection are part of the measured time, and the notes say so."""
    section = measure_tails(tmp_path, seconds=1.0, rate=100, keys=1000)

    assert ["puts", "event loop iterations", "syncs of another file"] == [row[0] for row in section.rows]
    assert "the leader took 0 snapshots" not in section.notes[0]
    assert "ran 0 full collections" not in section.notes[0]
