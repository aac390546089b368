"""Whole clusters with a secret and with TLS, over real sockets: growth, snapshots, and processes without
credentials.
"""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trio
from certificates import OTHER_AUTHORITY, contexts
from support.tiers import slow

from replikv import AuthenticationError, Cluster, Settings, TcpTransport
from replikv.demo.ports import HOST, free_ports

SECRET, OTHER = "the secret of this cluster, and of no other", "the secret of another cluster"
QUICK = Settings(
    heartbeat_interval_s=0.05,
    election_timeout_s=0.5,
    reconnect_delay_s=0.01,
    reconnect_delay_max_s=0.1,
    connect_timeout_s=2.0,
    trailing_entries=1,
    snapshot_log_entries=5,
)


def credentials(kind: str, node_id: str) -> dict[str, Any]:
    given: dict[str, Any] = {}
    if kind in ("secret", "both"):
        given["secret"] = SECRET
    if kind in ("TLS", "both"):
        given.update(tls=contexts(node_id), tls_names=True)
    return given


def free_addresses(count: int) -> list[str]:
    return [f"{HOST}:{port}" for port in free_ports(count)]


@contextlib.asynccontextmanager
async def three(kind: str) -> AsyncIterator[list[Cluster]]:
    """Three members with credentials of this kind."""
    members = dict(zip("abc", free_addresses(3), strict=True))
    with trio.fail_after(30):
        async with contextlib.AsyncExitStack() as stack:
            yield [
                await stack.enter_async_context(
                    Cluster(
                        node_id,
                        members=members,
                        transport=TcpTransport(**credentials(kind, node_id)),
                        settings=QUICK,
                    )
                )
                for node_id in members
            ]


def joining(member: Cluster, transport: TcpTransport) -> Cluster:
    address = member.status().members[member.status().node_id].address
    return Cluster("d", address=free_addresses(1)[0], join=[address], transport=transport, settings=QUICK)


def connected(transport: TcpTransport) -> set[str]:
    """The members that have admitted this peer, and receive its frames."""
    return {node_id for node_id, counters in transport.statistics().items() if counters["connected"]}


@pytest.mark.parametrize("kind", ["secret", slow("both")])
async def test_an_authenticated_cluster_replicates_and_grows(kind: str) -> None:
    """The cluster elects a leader and commits puts from any peer. A new peer joins by a snapshot, and all admit it."""
    async with three(kind) as peers:
        for number, peer in enumerate(peers):
            await peer.store.put(f"key/{number}", "x" * 10_000)
        await peers[0].snapshot()
        transport = TcpTransport(**credentials(kind, "d"))
        async with joining(peers[1], transport) as newcomer:
            assert 3 == len(newcomer.store)
            await newcomer.store.put("from", "d")
            assert "d" == await peers[2].store.get("from")
            while {"a", "b", "c"} != connected(transport):  # noqa: ASYNC110 # there is no event for it
                await trio.sleep(0.02)


@pytest.mark.parametrize(
    ("kind", "strangers"),
    [
        ("secret", [{"secret": OTHER}, {}]),
        slow("none", [{"secret": SECRET}]),
        slow("TLS", [{"tls": contexts("d", authority=OTHER_AUTHORITY)}, {"tls": contexts("d"), "secret": SECRET}, {}]),
    ],
    ids=["secret", "none", "TLS"],
)
async def test_a_joiner_with_wrong_credentials_gets_authentication_error(
    kind: str, strangers: list[dict[str, Any]]
) -> None:
    """The cluster keeps working, and its membership is unchanged."""
    async with three(kind) as peers:
        await peers[0].store.put("key", 1)
        for given in strangers:
            with pytest.raises(
                AuthenticationError, match=r"cannot connect to .*(secret|authenticates|certificate|TLS)"
            ):
                async with joining(peers[0], TcpTransport(**given)):
                    pass
        await peers[1].store.put("key", 2)
        assert {"a", "b", "c"} == peers[0].status().members.keys()


async def test_a_joiner_tries_every_join_address() -> None:
    """A process with the right secret joins, even if one address in ``join=`` belongs to another cluster."""
    async with three("secret") as peers, Cluster(
        "z", address=free_addresses(1)[0], transport=TcpTransport(secret=OTHER), settings=QUICK
    ) as other:  # fmt: skip
        await other.wait_leader()
        addresses = [cluster.status().members[cluster.status().node_id].address for cluster in (other, peers[0])]
        async with Cluster(
            "d", address=free_addresses(1)[0], join=addresses, transport=TcpTransport(secret=SECRET), settings=QUICK
        ) as newcomer:
            assert {"a", "b", "c", "d"} == newcomer.status().members.keys()


@pytest.mark.slow
async def test_doctor_reports_a_member_with_the_wrong_secret() -> None:
    """The member receives no data, the others keep working, and both sides report the mismatch."""
    members = dict(zip("abc", free_addresses(3), strict=True))
    with trio.fail_after(30):
        async with contextlib.AsyncExitStack() as stack:
            peers = [
                await stack.enter_async_context(
                    Cluster(node_id, members=members, join=False, transport=TcpTransport(secret=secret), settings=QUICK)
                )
                for node_id, secret in (("a", SECRET), ("b", SECRET), ("c", OTHER))
            ]
            await peers[0].store.put("key", 1)
            for peer, sentence in ((peers[0], "a and c do not know the same secret"), (peers[2], "c and a do not")):
                while not any(sentence in line for line in peer.doctor()):  # noqa: ASYNC110 # there is no event for it
                    await trio.sleep(0.02)
            assert "key" not in peers[2].store


@pytest.mark.slow
async def test_the_ca_can_be_replaced_without_downtime(tmp_path: Path) -> None:
    """This follows docs/security.md: trust both CAs, switch to new certificates, then trust only the new CA. Puts
    succeed at every step.
    """
    members = dict(zip("abc", free_addresses(3), strict=True))
    pairs = {node_id: contexts(node_id) for node_id in members}
    clusters: dict[str, Cluster] = {}

    async with trio.open_nursery() as nursery:

        async def start(node_id: str) -> None:
            clusters[node_id] = Cluster(
                node_id,
                members=members,
                data_dir=tmp_path / node_id,
                transport=TcpTransport(tls=pairs[node_id], tls_names=True),
                settings=QUICK,
            )
            await nursery.start(clusters[node_id].run)

        with trio.fail_after(60):
            for node_id in members:
                await start(node_id)
            await clusters["a"].store.put("round", 0)
            for pair in pairs.values():
                for context in pair:
                    OTHER_AUTHORITY.configure_trust(context)
            await clusters["b"].store.put("round", 1)
            for node_id, pair in pairs.items():
                certificate = OTHER_AUTHORITY.issue_cert(node_id, HOST)
                for context in pair:
                    certificate.configure_cert(context)
            await clusters["c"].store.put("round", 2)
            for node_id in members:
                await clusters[node_id].shutdown()
                pairs[node_id] = contexts(node_id, authority=OTHER_AUTHORITY, trusted=OTHER_AUTHORITY)
                await start(node_id)
                await clusters[node_id].store.put("round", node_id)
                while {node_id} != {cluster.store.local["round"] for cluster in clusters.values()}:  # noqa: ASYNC110
                    await trio.sleep(0.05)
            assert "c" == await clusters["a"].store.get("round")
            for cluster in clusters.values():
                await cluster.shutdown()
