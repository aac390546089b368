"""Any peer can determine the final outcome of a command that got no response, even after a restart."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
import trio
from support.clusters import Peers, id_of, open_sessions, peer_of, running

from replikv import (
    Cluster,
    ClusterClosedError,
    ConfigurationError,
    EncodingError,
    Outcome,
    OutcomeUnknownError,
    StateMachine,
    UnavailableError,
)
from replikv.machine.commands import decode_put_result, encode_put
from replikv.machine.envelope import CommandKind, Envelope, pack_commands


async def put_in_vain(peers: Peers, cluster: Cluster) -> tuple[int, int]:
    """A put in the log of a disconnected leader, which other entries replace."""
    peers.network.isolate(id_of(cluster))
    with pytest.raises(OutcomeUnknownError, match=r"cluster\.outcome") as caught:
        await cluster.store.put("key", "in vain")
    rest = [id_of(other) for other in peers.without(cluster)]
    await peers[rest[0]].store.put("other", 1)
    peers.network.heal()
    await peers.leader()
    return caught.value.token


async def put_unheard(peers: Peers, cluster: Cluster) -> tuple[int, int]:
    """A follower's put that is applied, while the follower does not get the result in time."""
    tokens: list[tuple[int, int]] = []

    async def put() -> None:
        with pytest.raises(OutcomeUnknownError) as caught:
            await cluster.store.put("key", "unheard")
        tokens.append(caught.value.token)

    async with trio.open_nursery() as nursery:
        peers.network.set_faults(delay_s=(0.01, 0.01))
        nursery.start_soon(put)
        await trio.sleep(0.015)
        peers.network.isolate(id_of(cluster))
        peers.network.set_faults()
    peers.network.heal()
    return tokens[0]


async def propose_late(leader: Cluster, token: tuple[int, int], value: bytes) -> None:
    """Propose the put once more, like an attempt that arrives very late."""
    session, sequence = token
    command = Envelope(CommandKind.MAP, session, sequence, 0, encode_put(b"key", value)).encode()
    driver = peer_of(leader).supervisor.driver
    index = driver.node.propose(pack_commands([command]))
    driver.wake()
    while driver.applier.index < index:  # noqa: ASYNC110  # nothing to wait on
        await trio.sleep(0.01)


async def test_a_put_reported_as_not_applied_is_never_applied_later(autojump_clock: trio.abc.Clock) -> None:
    """Once ``outcome`` has said so, a delayed copy of the command changes nothing on any peer."""
    async with running(request_timeout_s=4.0) as peers:
        await peers["a"].store.put("key", "first")
        token = await put_in_vain(peers, await peers.leader())
        outcome = await peers["b"].outcome(token)
        assert not outcome
        assert Outcome(False, b"", "it was not applied before this call, and never will be") == outcome
        await propose_late(await peers.leader(), token, b"\x64late")
        await peers["a"].store.put("after", 1)
        await propose_late(await peers.leader(), token, b"\x64late")
        await peers.converge()
        assert ["first"] * 3 == [cluster.store["key"] for cluster in peers.all]


@pytest.mark.parametrize("asker", ["who sent it", "another peer"])
async def test_the_outcome_of_an_applied_put_has_its_revision(autojump_clock: trio.abc.Clock, asker: str) -> None:
    """The calling peer and all others get the same outcome, and nothing is applied again."""
    async with running(request_timeout_s=4.0) as peers:
        sender = (await peers.followers())[0]
        await sender.store.put("key", "first")
        token = await put_unheard(peers, sender)
        outcome = await (sender if asker == "who sent it" else peers.without(sender)[0]).outcome(token)
        assert outcome
        await sender.store.barrier()
        assert sender.store.entry("key").mod_revision == decode_put_result(outcome.result)
        assert "unheard" == sender.store["key"]
        await peers.converge()


async def test_an_outcome_can_be_determined_after_a_restart(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """The token is enough, even though the process that sent the command has exited."""
    async with running(request_timeout_s=4.0, disks=tmp_path) as peers:
        old = await peers.leader()
        await old.store.put("key", "first")
        token = await put_in_vain(peers, old)
        node_id = id_of(old)
        await peers.shutdown(node_id)
        restarted = await peers.restart(node_id)
        assert not await restarted.outcome(token)
        applied = await put_unheard(peers, (await peers.followers())[0])
        for again in "abc":
            await peers.shutdown(again)
            await peers.restart(again)
        assert await peers["a"].outcome(applied)


@pytest.mark.slow
async def test_concurrent_outcome_calls_on_every_peer_agree(autojump_clock: trio.abc.Clock) -> None:
    """The first call decides the outcome. Meanwhile, frames are dropped and duplicated, and the leader changes."""
    async with running("abcde", request_timeout_s=30.0) as peers:
        old = await peers.leader()
        await old.store.put("key", 1)
        token = await put_in_vain(peers, old)
        outcomes: list[Outcome] = []

        async def ask(cluster: Cluster) -> None:
            outcomes.append(await cluster.outcome(token))

        peers.network.set_faults(loss=0.1, duplication=0.2, delay_s=(0.001, 0.02))
        async with trio.open_nursery() as nursery:
            for cluster in peers.all:
                nursery.start_soon(ask, cluster)
            with contextlib.suppress(UnavailableError):  # the message to the successor may be lost, too
                await (await peers.leader()).transfer_leadership()
        assert [False] * 5 == [outcome.applied for outcome in outcomes]


async def test_the_outcome_is_unknown_after_the_session_is_evicted(autojump_clock: trio.abc.Clock) -> None:
    """Newer sessions have evicted it. The error carries the same token, and the command can no longer be applied."""
    async with running(request_timeout_s=4.0, sessions_max=4) as peers:
        token = await put_in_vain(peers, await peers.leader())
        await open_sessions(await peers.leader(), 8)
        with pytest.raises(OutcomeUnknownError, match=r"it is no longer known.*evicted") as caught:
            await peers["a"].outcome(token)
        assert token == caught.value.token
        await propose_late(await peers.leader(), token, b"\x64late")
        assert "key" not in (await peers.leader()).store


async def test_the_outcome_is_unknown_once_the_sender_has_acknowledged_the_result(
    autojump_clock: trio.abc.Clock,
) -> None:
    """The sender's next command acknowledges the result, so the replicas discard it."""
    async with running(request_timeout_s=4.0) as peers:
        cluster = await peers.leader()
        token = await put_in_vain(peers, cluster)
        assert not await cluster.outcome(token)
        await cluster.store.put("key", 1)
        with pytest.raises(OutcomeUnknownError, match=r"it is no longer known.*has already received the result"):
            await peers["a"].outcome(token)


async def test_outcome_fails_without_a_quorum_and_can_be_retried(autojump_clock: trio.abc.Clock) -> None:
    """It raises UnavailableError within the request timeout, and succeeds once the partition heals."""
    async with running(request_timeout_s=4.0) as peers:
        cluster = await peers.leader()
        token = await put_in_vain(peers, cluster)
        peers.network.isolate(id_of(cluster))
        started = trio.current_time()
        with pytest.raises(UnavailableError, match=r"not known yet: no answer within 4\.0 s.*ask again"):
            await cluster.outcome(token)
        assert 3.8 <= trio.current_time() - started <= 4.0
        peers.network.heal()
        assert not await cluster.outcome(token)


@pytest.mark.parametrize(
    "token", [(0, 0), (1, 0), (1,), (1, 2, 3), "ab", None, (True, 1), (1.0, 1), (-1, 1), (1 << 63, 1)]
)
async def test_an_invalid_token_is_refused(autojump_clock: trio.abc.Clock, token: object) -> None:
    """A token is a pair of integers taken from an error. Membership changes do not have one."""
    async with running("a") as peers:
        with pytest.raises(ConfigurationError, match="not a command token"):
            await peers["a"].outcome(token)  # type: ignore[arg-type]  # that is the test


async def test_outcome_raises_on_a_cluster_that_is_not_open() -> None:
    cluster = Cluster("a")
    with pytest.raises(ClusterClosedError):
        await cluster.outcome((1, 1))


class Fragile(StateMachine):
    """A machine that counts, and raises on request."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, position: int, command: bytes) -> bytes:
        if command == b"raise":
            raise LookupError(f"details of {id(self)}")
        self.count += 1
        return b"%d" % self.count

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"%d" % self.count])

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.count = int(b"".join(chunks))


async def test_a_command_whose_apply_raises_does_not_block_other_commands(autojump_clock: trio.abc.Clock) -> None:
    """The caller gets an error, whichever peer it uses. Other commands in the same entry, and later ones, are
    applied.
    """
    async with running(absent="abc") as peers:
        for node_id in "abc":
            await peers.start(node_id, machine=Fragile())
        results: list[object] = []

        async def propose(cluster: Cluster, command: bytes) -> None:
            try:
                results.append(await cluster.propose(command))
            except EncodingError as exc:
                results.append(str(exc))

        for cluster in peers.all:
            async with trio.open_nursery() as nursery:
                for command in (b"add", b"raise", b"add"):
                    nursery.start_soon(propose, cluster, command)
        assert {b"%d" % number for number in range(1, 7)} | {"the state machine raised LookupError"} == set(results)
        await peers["a"].store.put("key", 1)
        await peers.converge()
