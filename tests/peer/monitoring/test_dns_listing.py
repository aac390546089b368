"""``doctor()`` reports ephemeral members that DNS does not list, and raises no false alarms."""

import pytest
import trio
from support.pods import QUICK, RECOVERY_S, deployment
from support.polling import until

from replikv import Cluster, MemoryNetwork, MemoryTransport
from replikv.peer.bootstrap.expect import dns_staleness_max_s

STALE_S = dns_staleness_max_s(QUICK)
REPORTED_S = 2 * STALE_S + 1
"""By this time, two lookups have missed an unlisted member."""


def all_report(pods, name):
    return all(f"does not list {name}, so" in " ".join(worker.doctor()) for worker in pods.all)


async def assert_no_findings(clusters, for_s=REPORTED_S):
    with trio.move_on_after(for_s):
        while True:
            assert [] == [finding for cluster in clusters for finding in cluster.doctor()]
            await trio.sleep(0.5)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(("voters_max", "voters"), [(5, "abcd"), (3, "abc")], ids=["voter", "learner"])
async def test_every_worker_reports_an_unlisted_pod_until_it_is_listed(autojump_clock, tmp_path, voters_max, voters):
    async with deployment(tmp_path) as pods:
        pods.change_settings(voters_max=voters_max)
        await pods.begin()
        pods.start("dd")
        pods.listed.remove("d")
        await until(lambda: all_report(pods, "d"), REPORTED_S)
        assert voters == pods.voters()
        pods.listed.append("d")
        await until(lambda: not any(worker.doctor() for worker in pods.all), STALE_S + 1)


@pytest.mark.slow
async def test_a_failed_lookup_neither_raises_nor_clears_the_finding(autojump_clock, tmp_path):
    async with deployment(tmp_path, expect=2) as pods:
        await pods.begin("ab")
        pods.listed.clear()
        await assert_no_findings(pods.all)
        pods.listed.append("a")
        await until(lambda: all_report(pods, "b"), REPORTED_S)
        pods.listed.clear()
        await trio.sleep(STALE_S + 1)
        assert all_report(pods, "b")


@pytest.mark.slow
async def test_stale_answers_about_a_starting_or_stopping_pod_are_not_reported(autojump_clock, tmp_path):
    async with deployment(tmp_path, expect=2) as pods:
        await pods.begin("ab")
        pods.start("c")
        pods.listed.remove("c")
        await assert_no_findings([pods["a"], pods["b"]], STALE_S - 0.1)
        pods.listed.append("c")
        await assert_no_findings(pods.all, STALE_S)
        pods.listed.remove("c")
        await assert_no_findings(pods.all, STALE_S - 0.1)
        await pods.stop("c")
        await assert_no_findings(pods.all, STALE_S)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "arguments",
    [{"join": ["shop:7000", "a:7000"]}, {"join": "a:7000"}, {"learner": True, "expect": None}, {"ephemeral": False}],
    ids=["several names", "fixed address", "permanent learner", "durable"],
)
async def test_a_member_that_need_not_be_listed_is_not_reported(autojump_clock, tmp_path, arguments):
    async with deployment(tmp_path, expect=1) as pods:
        await pods.begin("a")
        pods.start("b", **arguments)
        pods.listed.remove("b")
        await pods.ready()
        await assert_no_findings(pods.all)


@pytest.mark.slow
async def test_an_ephemeral_member_of_a_durable_cluster_is_not_reported(autojump_clock, tmp_path):
    async with deployment(tmp_path, expect=1, ephemeral=False) as pods:
        await pods.begin("a")
        pods.start("b", ephemeral=True)
        pods.listed.remove("b")
        await pods.ready()
        await assert_no_findings(pods.all)


async def test_a_member_that_is_listed_under_another_address_is_not_reported(autojump_clock, nursery):
    """This is the case if its own address is a host name, or if DNS spells its IPv6 address differently."""
    network, listed = MemoryNetwork(), {"[fd00::1]:7000": "a", "[fd00::2]:7000": "b"}

    class Transport(MemoryTransport):
        def __copy__(self):
            return Transport(network)

        async def resolve(self, address):
            return list(listed) if address == "shop" else [address]

        async def call(self, address, hello, settings):
            return await super().call(listed.get(address, address), hello, settings)

    clusters = [
        Cluster(name, address=name, join="shop", expect=2, settings=QUICK, transport=Transport(network))
        for name in "ab"
    ]
    for cluster in clusters:
        nursery.start_soon(cluster.run)
    await until(lambda: all(cluster.ready() for cluster in clusters), RECOVERY_S)
    await assert_no_findings(clusters)
