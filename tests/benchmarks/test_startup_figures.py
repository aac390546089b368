"""The benchmark of imports, worker starts and snapshots."""

import pytest

from benchmarks.children import ChildFailedError
from benchmarks.startup import measure_startup


@pytest.mark.slow
@pytest.mark.linux("reads /proc")
def test_every_figure_is_measured_for_every_size(tmp_path):
    section = measure_startup(tmp_path, keys=(10, 2000))
    *by_size, imports = section.rows
    assert [len(curve.points) for curve in section.curves] == [2] * len(by_size)
    assert all(value > 0 for row in by_size for value in row[1:])
    assert imports[-1] > 0.5


@pytest.mark.slow
def test_a_failing_process_is_reported_with_its_error(tmp_path):
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken" / "replikv.py").write_text("raise RuntimeError('not a release')")
    with pytest.raises(ChildFailedError, match="RuntimeError: not a release"):
        measure_startup(tmp_path, keys=(10, 2000), baseline=tmp_path / "broken")
