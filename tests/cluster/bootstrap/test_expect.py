"""Processes with random names use ``expect=`` to bootstrap exactly one cluster."""

from pathlib import Path

import pytest
import trio
from support.tiers import slow

from replikv import Cluster, ConfigurationError, MemoryNetwork, MemoryTransport
from replikv.demo.ports import HOST, free_ports
from replikv.testing.simulator import Options, Simulation, run
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.network import between


class Pods:
    """Each pod has its name as its address, and "shop" leads to all that are listed."""

    def __init__(self, nursery):
        self.nursery, self.network, self.clusters = nursery, MemoryNetwork(), {}

    def start(self, names):
        pods = self

        class Transport(MemoryTransport):
            def __copy__(self):
                return Transport(self.network)

            async def resolve(self, address):
                return list(pods.clusters) if address == "shop" else [address]

        for name in names:
            self.clusters[name] = Cluster(name, address=name, join="shop", expect=3, transport=Transport(self.network))
            self.nursery.start_soon(self.clusters[name].run)

    async def cluster_id(self):
        """Wait until all are ready, and return the one id that they have."""
        with trio.fail_after(60):
            while not all(cluster.ready() for cluster in self.clusters.values()):  # noqa: ASYNC110
                await trio.sleep(0.1)
        (found,) = {cluster.status().cluster_id for cluster in self.clusters.values()}
        return found


@pytest.fixture
async def pods(nursery):
    return Pods(nursery)


@pytest.mark.parametrize("names", ["xyz", "gfedcba"])
async def test_processes_that_start_together_bootstrap_one_cluster(pods, autojump_clock, names):
    """This holds even if there are more than twice as many as expected."""
    pods.start(names)
    await pods.cluster_id()
    assert [*range(1, len(names) + 1)] == [await one.store.increment("n") for one in pods.clusters.values()]


async def test_the_bootstrap_waits_for_the_expected_number_of_processes_and_reports_it(pods, autojump_clock):
    pods.start("xy")
    await trio.sleep(20)
    assert "2 of the 3 expected processes are present" in pods.clusters["x"].doctor()[0]
    pods.start("z")
    await pods.cluster_id()


@pytest.mark.portable
@pytest.mark.parametrize("founded", [False, True])
async def test_a_partition_delays_the_bootstrap(pods, autojump_clock, founded):
    """Each side has enough processes to bootstrap, and one side may already have a cluster."""
    pods.start("xyz")
    if founded:
        await pods.cluster_id()
    with pods.network.partitioned("abc", "xyz"):
        pods.start("abc")
        await trio.sleep(10)
        assert "all addresses of join= must answer, but x does not" in pods.clusters["a"].doctor()[0]
    await pods.cluster_id()


async def test_a_rollout_keeps_the_data(pods, autojump_clock):
    """Every pod is replaced by one with a different name."""
    pods.start("xyz")
    before = await pods.cluster_id()
    await pods.clusters["x"].store.put("key", 1)
    for old, new in zip("xyz", "abc", strict=True):
        pods.start(new)
        await pods.cluster_id()
        await pods.clusters[old].shutdown()
        del pods.clusters[old]
    assert (before, 1) == (await pods.cluster_id(), await pods.clusters["c"].store.get("key"))


async def test_new_pods_bootstrap_a_new_cluster_once_the_last_old_member_has_stopped(pods, autojump_clock):
    """Until then, they wait to join that member's cluster, which has no quorum."""
    pods.start("xyz")
    before = await pods.cluster_id()
    for name in "xy":
        pods.network.isolate(name)
    for name in "xy":
        await pods.clusters.pop(name).shutdown()
    pods.start("abc")
    await trio.sleep(15)
    assert "joining for" in pods.clusters["a"].doctor()[0]
    await pods.clusters.pop("z").shutdown()
    assert before != await pods.cluster_id()


@pytest.mark.parametrize(
    "wrong",
    [{"expect": 0}, {"expect": "3"}, {"expect": True}, {"join": ()}, {"learner": True}, {"members": {"a": "a"}}],
)
def test_invalid_arguments_with_expect_are_refused(wrong):
    """The error mentions ``expect``."""
    with pytest.raises(ConfigurationError, match="expect"):
        Cluster("a", **{"address": "a", "join": "shop", "expect": 3} | wrong)


@pytest.mark.parametrize("workers", [False, slow(True)])
async def test_the_manifests_environment_variables_bootstrap_a_cluster(monkeypatch, tmp_path, workers):
    """A list of addresses stands in for the host name. The case without workers runs over TCP."""
    yaml = pytest.importorskip("yaml")
    text = (Path(__file__).parents[3] / "examples/deploy/deployment.yaml").read_text("utf-8")
    deployment = next(part["spec"] for part in yaml.safe_load_all(text) if part["kind"] == "Deployment")
    for variable in deployment["template"]["spec"]["containers"][0]["env"]:
        monkeypatch.setenv(variable["name"], variable.get("value", "sixteen bytes or more"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REPLIKV_BACKUP", "backups")
    addresses = [f"{HOST}:{port}" for port in free_ports(deployment["replicas"])]
    network = MemoryNetwork()  # workers would need the next ports, too
    if workers:
        addresses = [f"{HOST}:{port}" for port in (100, 200, 300)]
    clusters = [
        Cluster.from_env(
            f"shop-{number}",
            address=address,
            join=addresses,
            data_dir=f"shop-{number}",
            workers=workers,
            transport=MemoryTransport(network) if workers else None,
        )
        for number, address in enumerate(addresses)
    ]
    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as starting:
            for cluster in clusters:
                starting.start_soon(nursery.start, cluster.run)
        assert [1, 2, 3] == [await cluster.store.increment("n") for cluster in clusters]
        nursery.cancel_scope.cancel()
    assert 3 == len(list(tmp_path.rglob("wal")))
    assert list(tmp_path.glob("backups/*.backup"))


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("seed", range(1, 5))
def test_a_bootstrap_under_faults_creates_only_one_cluster(seed):
    """Twice as many pods as expected start late, crash and are partitioned, while DNS responses are stale."""
    faults = {"late_starts": 0.3, "name_age_s": 2.0, "partitions": 0.5, "crashes": 0.5, "stalls": 0.3}
    report = run(
        Options(seed=seed, start="expect", spares=3, in_memory=seed % 2 == 1, clients=1, holders=0, chaos_s=4, **faults)
    )
    assert report.failure is None
    assert report.counts["clusters bootstrapped with expect="]


@pytest.mark.portable
@pytest.mark.parametrize("cut_off", [False, True])
def test_stale_dns_responses_do_not_cause_a_second_bootstrap(cut_off):
    """All five pods have agreed to bootstrap. The last three then get an address list from before the first two
    started.
    """
    simulation = Simulation(Options(seed=1, start="expect", spares=2, clients=0, holders=0, watchers=0))
    site = simulation.site
    hosts = sorted(site.hosts, key=lambda host: host.node_id)
    with simulation.running():
        for host in hosts:
            host.enable()
        while not simulation.counts["clusters bootstrapped with expect="]:
            simulation.advance(0.0005)
        right, old = site.network.names[site.service], [host.address for host in hosts[2:]]
        site.network.names[site.service] = lambda: old if BaseProcess.current.host in hosts[2:] else right()
        site.network.partition(between(hosts[:2], hosts[2:]) if cut_off else [], 14.0, "cut")
        simulation.advance(14.0)
        site.network.names[site.service] = right
        assert simulation.recover()
    assert 1 == simulation.counts["clusters bootstrapped with expect="]
