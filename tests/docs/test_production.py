"""The names, defaults and figures in docs/production.md are real.

``pytest -n0 -s -m long tests/docs/test_production.py`` prints how often a partitioned leader aborts a healthy run.
"""

import inspect
import re

import pytest
import trio
from support.pages import ROOT
from support.tiers import long

from replikv import Cluster, Settings
from replikv.recipes import Schedule
from replikv.testing.peers import Peers

PAGE = " ".join((ROOT / "docs" / "production.md").read_text("utf-8").split())


def default_ttl_s(function) -> float:
    return inspect.signature(function).parameters["ttl_s"].default


def test_from_env_accepts_the_variables(monkeypatch, tmp_path):
    """A misspelled variable would raise ConfigurationError."""
    names = re.findall(r"REPLIKV_\w+", PAGE)
    assert ["REPLIKV_DATA_DIR", "REPLIKV_SECRET", "REPLIKV_BACKUP"] == names
    for name in names:
        assert name in Cluster.from_env.__doc__
        monkeypatch.setenv(name, str(tmp_path / name))
    Cluster.from_env()


async def test_the_probes_pass_only_while_the_cluster_runs(autojump_clock):
    async with Cluster("a") as cluster:
        probes = [getattr(cluster, name) for name in re.findall(r"`cluster\.(\w+)\(\)`", PAGE)]
        await cluster.wait_ready()
        assert [True, True] == [probe() for probe in probes]
    assert [False, False] == [probe() for probe in probes]


def test_the_default_ttls_survive_a_failover():
    [ttl_s] = {default_ttl_s(each) for each in (Cluster.lock, Cluster.lead, Cluster.leading, Schedule)}
    assert ttl_s >= 8 * Settings().election_timeout_s


def test_the_write_capacity_is_that_of_the_benchmarks():
    [rate] = re.findall(r"\d+ writes a second", PAGE)
    assert f"Plan for about {rate}" in (ROOT / "docs" / "benchmarks.md").read_text("utf-8")


async def run_is_aborted(ttl_s: float, seed: int) -> bool:
    """Partition the Raft leader at a random moment while a follower is running a job."""
    started, aborted = trio.Event(), trio.Event()
    async with Peers(3, seed=seed) as peers:
        peers.network.set_faults(delay_s=(0.0002, 0.001))
        leader = await peers.leader()

        @Schedule(peers.others(leader)[0], ttl_s=ttl_s).every(hours=1)
        async def job() -> None:
            started.set()
            try:
                await trio.sleep_forever()
            finally:
                aborted.set()

        await started.wait()
        await trio.sleep(peers.random.uniform(0.0, ttl_s))
        with peers.partition(leader):
            await trio.sleep(1.5 * ttl_s)
            return aborted.is_set()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("ttl_s", "trials", "expected"), [(10, 2, [0]), long(10, 200, [0]), long(5, 200, range(1, 11))]
)
async def test_a_partitioned_leader_aborts_runs_only_with_a_short_ttl(autojump_clock, ttl_s, trials, expected):
    aborted = sum([await run_is_aborted(ttl_s, seed) for seed in range(trials)])
    print(f"ttl_s={ttl_s}: {aborted} of {trials} runs aborted")  # noqa: T201

    assert aborted in expected
