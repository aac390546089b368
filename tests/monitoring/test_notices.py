"""A notice is shown wherever problems are, but affects no exit status or metric."""

import dataclasses
import json

import pytest
from prometheus_client import CollectorRegistry

from replikv import blocking
from replikv.cli import main
from replikv.control.client import ControlClient
from replikv.prometheus import ClusterCollector


@dataclasses.dataclass
class Shop:
    verbose: bool = False


@pytest.fixture
def cluster(tmp_path):
    with blocking.Cluster("a", data_dir=tmp_path) as cluster:
        cluster.bind("shop/", Shop()).verbose = True
        yield cluster


def test_the_cli_shows_a_notice_and_succeeds(cluster, tmp_path, capsys):
    (notice,) = cluster.doctor()
    for command in ("doctor", "status"):
        assert 0 == main([command, "--data-dir", str(tmp_path)])
        assert f"notice: {notice}\n" in capsys.readouterr().out
    assert 0 == main(["doctor", "--json", "--data-dir", str(tmp_path)])
    assert ("[]\n", f"notice: {notice}\n") == tuple(capsys.readouterr())


def test_a_problem_counts_even_if_it_reads_like_a_notice(cluster, tmp_path, capsys):
    (notice,) = cluster.doctor()
    cluster.store.put(f"notice: {notice}/verbose", "invalid")
    cluster.bind(f"notice: {notice}/", Shop())
    (problem,) = cluster.doctor(notices=False)
    assert [problem, notice] == cluster.doctor()
    assert 1 == main(["doctor", "--json", "--data-dir", str(tmp_path)])
    assert [problem] == json.loads(capsys.readouterr().out)


def test_neither_the_metric_nor_an_earlier_client_counts_a_notice(cluster, tmp_path):
    registry = CollectorRegistry()
    registry.register(ClusterCollector(cluster))
    assert 0 == registry.get_sample_value("replikv_problems")
    with ControlClient(tmp_path / "control.sock") as peer:
        assert [] == peer.call("doctor") == peer.call("doctor", jobs=False)
