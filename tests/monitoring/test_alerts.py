"""promtool evaluates the example alerts against the metrics of clusters that run under a virtual clock."""

import dataclasses
import shutil
import subprocess
from pathlib import Path

import pytest
import trio
import yaml
from support.pods import QUICK, Pods, deployment

from replikv import Cluster
from replikv.prometheus import ClusterCollector

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool, a part of Prometheus, is not installed"),
]

ALERTS = Path(__file__).parents[2] / "examples" / "monitoring" / "alerts.yml"


def fixed_hosts(directory: Path, names: str):
    members = {name: f"{name}:7000" for name in names}
    return deployment(directory, members=members, join=True, expect=None, ephemeral=False)


def host_peer(workers: list[Cluster]) -> Cluster:
    """The peer that has the host's vote. A real scrape reaches it through a control socket, which needs real time."""
    [peer] = [each._runner.host.runner.served for each in workers if each._runner.host.runner.peer]
    return peer


class Prometheus:
    """Records scrapes. They are replayed 15 seconds apart, and the last one is repeated for half an hour."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "rules_test.yml"
        self.scrapes: list[dict[str, float]] = []

    def scrape(self, hosts: Pods) -> None:
        self.scrapes.append(values := {})
        for name, workers in hosts.workers.items():
            for family in ClusterCollector(host_peer(workers)).collect():
                for sample in family.samples:
                    labels = "".join(f',{key}="{value}"' for key, value in sample.labels.items())
                    values[f'{sample.name}{{job="shop",instance="{name}"{labels}}}'] = float(sample.value)

    def assert_fired(self, *alerts: str) -> None:
        """Check that exactly these alerts fired at some point."""
        scrapes = self.scrapes + self.scrapes[-1:] * 120
        series = [
            {"series": name, "values": " ".join(str(scrape.get(name, "stale")) for scrape in scrapes)}
            for name in sorted(set().union(*scrapes))
        ]
        query = {
            "expr": 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1d]))',
            "eval_time": f"{15 * len(scrapes)}s",
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts],
        }
        test = {"interval": "15s", "input_series": series, "promql_expr_test": [query]}
        document = {"rule_files": [str(ALERTS)], "evaluation_interval": "15s", "tests": [test]}
        self.file.write_text(yaml.safe_dump(document), "utf-8")
        done = subprocess.run(["promtool", "test", "rules", self.file], capture_output=True, text=True, check=False)
        assert 0 == done.returncode, done.stdout + done.stderr


@pytest.fixture
def prometheus(tmp_path: Path) -> Prometheus:
    return Prometheus(tmp_path)


@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("names", ["a", "abc"])
async def test_two_rolling_deploys_fire_no_alert(autojump_clock, tmp_path, prometheus, names):
    """This is the worst case, in which every host is the leader when it is restarted."""
    async with fixed_hosts(tmp_path, names) as hosts:
        await hosts.begin(names, workers=2)
        for name in names * 2:
            if (leader := hosts[name].status().leader) != name:
                await host_peer(hosts.workers[leader]).transfer_leadership(name)
            prometheus.scrape(hosts)
            await hosts.stop(name)
            prometheus.scrape(hosts)
            hosts.start(name * 2)
            await hosts.check()
            await hosts[name].wait_ready()
        await trio.sleep(2)
        prometheus.scrape(hosts)
    prometheus.assert_fired()


@pytest.mark.slow_cases("partition-3-alerts0", "partition-4-alerts1")
@pytest.mark.parametrize(
    ("fault", "times", "alerts"),
    [("partition", 3, []), ("partition", 4, ["ReplikvManyElections"]), ("crash", 4, ["ReplikvManyElections"])],
)
async def test_losing_the_leader_four_times_fires_an_alert(autojump_clock, tmp_path, prometheus, fault, times, alerts):
    async with fixed_hosts(tmp_path, "abc") as hosts:
        await hosts.begin()
        prometheus.scrape(hosts)
        prometheus.scrapes *= 60  # fill the rule's window
        for _ in range(times):
            leader = hosts["a"].status().leader
            if fault == "crash":
                await hosts.crash(leader)
                await trio.sleep(4)
                hosts.start(leader)
            else:
                with hosts.partitioned(leader, "abc".replace(leader, "")):
                    await trio.sleep(4)
            await hosts.check()
            await trio.sleep(2)
            prometheus.scrape(hosts)
    prometheus.assert_fired(*alerts)


@pytest.mark.parametrize(("node", "alerts"), [("node-a", ["ReplikvVotersShareZone"]), ("node-d", [])])
async def test_moving_to_the_node_of_another_voter_fires_an_alert(autojump_clock, tmp_path, prometheus, node, alerts):
    async with fixed_hosts(tmp_path, "abc") as hosts:
        for name in "abc":
            hosts.start(name, settings=dataclasses.replace(QUICK, zone=f"node-{name}"))
        await hosts.ready()
        await trio.sleep(2)
        await hosts.stop("c")
        hosts.start("c", settings=dataclasses.replace(QUICK, zone=node))
        await hosts.ready()
        await trio.sleep(2)
        prometheus.scrape(hosts)
    prometheus.assert_fired(*alerts)
