"""What ``propose`` reports about ``apply``, and what ``query`` reads."""

import dataclasses
import functools
import itertools
import pickle
import traceback

import pytest
import trio
from structlog.testing import capture_logs
from support.banks import Bank, accounts
from support.clusters import running
from support.mixed_releases import mixed_cluster, release
from support.releases import LATEST
from support.workers import starter

from replikv import (
    Cluster,
    ConfigurationError,
    EncodingError,
    MemoryNetwork,
    OutcomeUnknownError,
    Settings,
    UnavailableError,
)
from replikv.machine.custom import capture_snapshot

REFUSED = "state machine refused a command"


async def start_banks(peers, machine=Bank):
    for name in "abc":
        await peers.start(name, machine=machine())
    leader = await peers.leader()
    await leader.propose(b"ann +5")
    return leader, *peers.without(leader)


async def refusal(cluster, command):
    with pytest.raises(EncodingError) as raised:
        await cluster.propose(command)
    return raised.value


def refusals(logs):
    return [line for line in logs if line["event"] == REFUSED]


# -- exceptions in apply -----------------------------------------------------------------------------------------------


async def test_the_caller_gets_the_exception_as_the_cause(autojump_clock):
    async with running(absent="abc") as peers:
        for cluster in await start_banks(peers):
            error = await refusal(cluster, b"ann -9")
            assert "the state machine raised ValueError" == str(error)
            assert "ValueError('ann has only 5')" == repr(error.__cause__)
            assert "apply" == traceback.extract_tb(error.__cause__.__traceback__)[-1].name
            assert ["ValueError('ann has only 5')"] == pickle.loads(pickle.dumps(error)).__notes__


async def test_commands_in_one_batch_each_get_their_own_cause(autojump_clock):
    causes = {}

    async def overdraw(cluster, name):
        causes[name] = str((await refusal(cluster, f"{name} -1".encode())).__cause__)

    names = [f"user{number}" for number in range(100)]
    async with Cluster("a", machine=Bank()) as cluster, trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(cluster.propose, b"ann +1")
            nursery.start_soon(cluster.store.put, name, 1)
            nursery.start_soon(overdraw, cluster, name)
    assert {name: f"{name} has only 0" for name in names} == causes


async def test_an_exception_on_one_replica_is_logged_there_despite_many_refusals(autojump_clock):
    async with running(absent="abc") as peers:
        leader, odd, _ = await start_banks(peers)
        with capture_logs() as logs:
            for number in range(100):
                await refusal(leader, b"user%d -1" % number)
            await odd.query(lambda bank: bank.accounts.update(bob=None))  # as a nondeterministic apply would
            await leader.propose(b"bob +0")
            await odd.store.barrier()
        found = sorted((line["node"], type(line["exc_info"]).__name__) for line in refusals(logs))
        assert sorted([*((name, "ValueError") for name in "abc"), (odd.status().node_id, "TypeError")]) == found
        assert {"info"} == {line["log_level"] for line in refusals(logs)}


async def test_suppressed_refusals_are_counted_a_minute_later(autojump_clock):
    async with Cluster("a", machine=Bank()) as cluster:
        with capture_logs() as logs:
            for pause_s in 0, 0, 0, 61:
                await trio.sleep(pause_s)
                await refusal(cluster, b"ann -1")
    assert [None, 2] == [line.get("repeated") for line in refusals(logs)]
    assert 3 <= refusals(logs)[1]["position"] - refusals(logs)[0]["position"]


@dataclasses.dataclass
class Live:
    api_key: str = "Zq81xLw0Zq81xLw0"


async def test_the_logged_exception_is_masked_for_a_worker_and_its_host(autojump_clock, tmp_path, monkeypatch, nursery):
    worker = await starter(tmp_path, monkeypatch, nursery, MemoryNetwork())("one", machine=Bank())
    live = worker.bind("settings/", Live())
    with capture_logs() as logs:
        error = await refusal(worker, f"{live.api_key} -1".encode())
    assert live.api_key in str(error.__cause__)
    assert ["one", "one.1"] == sorted(line["node"] for line in refusals(logs))
    for line in refusals(logs):
        text = repr(line) + "".join(traceback.format_exception(line["exc_info"]))
        assert "has only 0" in text
        assert live.api_key not in text


async def test_a_replay_logs_no_message_before_the_stored_secrets_are_known(autojump_clock, tmp_path):
    async with running("a", absent="a", disks=tmp_path) as peers:
        for is_replay in False, True:
            (cluster := peers.make("a", machine=Bank())).bind("settings/", Live())
            with capture_logs() as logs:
                async with cluster:
                    if not is_replay:
                        await cluster.store.put("settings/api_key", secret := "rotated" + "Zq81")
                        await refusal(cluster, f"{secret} -1".encode())
            (line,) = refusals(logs)
            text = repr(line) + "".join(traceback.format_exception(line["exc_info"]))
            assert (False, True) == (secret in text, "in apply" in text)


def logged_text(logs):
    return "".join(repr(line) + "".join(traceback.format_exception(line["exc_info"])) for line in refusals(logs))


async def store_a_secret_and_quote_it(cluster):
    await cluster.store.put("settings/api_key", secret := "rotated" + "Zq81")
    await refusal(cluster, f"{secret} -1".encode())
    return secret


async def test_a_follower_that_catches_up_logs_no_secret_from_the_same_batch(autojump_clock):
    async with running(absent="abc") as peers:
        leader, follower, other = await start_banks(peers)
        name = follower.status().node_id
        follower.bind("settings/", Live())
        peers.network.partition([name], [leader.status().node_id, other.status().node_id])
        secret = await store_a_secret_and_quote_it(leader)
        await other.store.barrier()
        with capture_logs() as logs:
            peers.network.heal()
            await follower.store.barrier()
    assert [name] == [line["node"] for line in refusals(logs)]
    assert secret not in logged_text(logs)


async def test_a_host_that_is_ahead_of_its_worker_logs_no_new_secret(autojump_clock, tmp_path, monkeypatch, nursery):
    start = starter(tmp_path, monkeypatch, nursery, network := MemoryNetwork())
    hosting, writer = await start("one", machine=Bank()), await start("one", machine=Bank())
    hosting.bind("settings/", Live())
    network.partition(["one.1"], ["one", "one.2"])
    with capture_logs() as logs:
        secret = await store_a_secret_and_quote_it(writer)
    of_host = [line for line in refusals(logs) if line["node"] == "one"]
    assert (1, False) == (len(of_host), secret in logged_text(of_host))


async def test_a_replay_logs_no_message_although_nothing_is_bound_yet(autojump_clock, tmp_path):
    async with running("a", absent="a", disks=tmp_path) as peers:
        async with peers.make("a", machine=Bank()) as cluster:
            secret = await store_a_secret_and_quote_it(cluster)
        with capture_logs() as logs:
            async with peers.make("a", machine=Bank()) as cluster:
                cluster.bind("settings/", Live())
    assert (1, False) == (len(refusals(logs)), secret in logged_text(logs))


async def test_writes_to_other_keys_do_not_hide_the_message(autojump_clock):
    async with Cluster("a", machine=Bank()) as cluster:
        cluster.bind("settings/", Live())
        with capture_logs() as logs:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.store.put, "other", 1)
                nursery.start_soon(refusal, cluster, b"ann -1")
    assert "ann has only 0" in logged_text(logs)


async def test_handlers_cannot_read_a_refused_command_from_local_variables(autojump_clock):
    async with Cluster("a", machine=Bank()) as cluster:
        with capture_logs() as logs:
            error = await refusal(cluster, b"ann -1")
    (line,) = refusals(logs)
    frames = [frame for frame, _ in traceback.walk_tb(line["exc_info"].__traceback__)]
    assert ("apply", [{}] * len(frames)) == (frames[-1].f_code.co_name, [frame.f_locals for frame in frames])
    assert b"ann -1" == error.__cause__.__traceback__.tb_next.tb_frame.f_locals["command"]


async def test_the_traceback_of_a_reused_exception_does_not_grow(autojump_clock):
    sold_out = ValueError("sold out")

    class Shop(Bank):
        def apply(self, position, command):
            raise sold_out

    async with Cluster("a", machine=Shop()) as cluster:
        with capture_logs() as logs:
            depths = {
                len(traceback.extract_tb((await refusal(cluster, b"")).__cause__.__traceback__)) for _ in range(9)
            }
    assert ({2}, 1) == (depths, len(refusals(logs)))


# -- results that are not bytes ----------------------------------------------------------------------------------------


class Careless(Bank):
    def apply(self, position, command):
        result = super().apply(position, command)
        return {b"nothing": None, b"number": 7}.get(command.split()[0], result)


async def test_apply_may_return_none_and_the_error_for_other_types_says_it_was_applied(autojump_clock):
    async with Cluster("a", machine=Careless()) as cluster:
        assert b"" == await cluster.propose(b"nothing +1")
        with pytest.raises(EncodingError, match="returned int, not bytes; the command was applied"):
            await cluster.propose(b"number +1")
        assert {"nothing": 1, "number": 1} == await cluster.query(accounts)


@pytest.mark.parametrize("name", ["nothing", "number"])
async def test_a_command_without_a_valid_result_still_has_the_outcome_applied(autojump_clock, name):
    async with running(absent="abc") as peers:
        leader, follower, _ = await start_banks(peers, Careless)
        await follower.propose(b"ann +0")
        peers.network.cut(leader.status().node_id, follower.status().node_id)
        with pytest.raises(OutcomeUnknownError) as raised:
            await follower.propose(f"{name} +1".encode())
        assert 1 == (await leader.query(accounts))[name]
        outcome = await leader.outcome(raised.value.token)
        assert (True, b"") == (outcome.applied, outcome.result)


@pytest.mark.slow
async def test_a_member_of_the_last_release_computes_the_same_results(autojump_clock, tmp_path):
    old = release(LATEST)
    methods = {name: getattr(Bank, name) for name in ("__init__", "snapshot", "restore")}
    methods["apply"] = lambda self, position, command: Careless.apply(self.careless(), position, command)

    def careless(self):
        (twin := Careless()).accounts = self.accounts
        return twin

    async with mixed_cluster(tmp_path) as hosts:
        async with trio.open_nursery() as nursery:
            for name in "ab":
                nursery.start_soon(functools.partial(hosts.start, name, machine=Careless()))
            await hosts.start("c", old, machine=type("Old", (old.StateMachine,), methods | {"careless": careless})())
        for _ in range(30):  # digests are compared every 64 positions
            await hosts["a"].propose(b"nothing +1")
            await refusal(hosts["a"], b"number +1")
            await refusal(hosts["b"], b"ann -1")
        await trio.sleep(3)
        assert 1 == len({hosts[name].digest() for name in "abc"})
        assert [] == hosts["c"].doctor()


# -- snapshots that use yield ------------------------------------------------------------------------------------------


class Yielding(Bank):
    def snapshot(self):
        yield from super().snapshot()


class Chaining(Yielding):
    def snapshot(self):
        return itertools.chain([b" "], super().snapshot())


class Buffering(Bank):
    def snapshot(self):
        buffer = bytearray()
        for byte in b"".join(super().snapshot()):
            buffer.append(byte)
            yield buffer
            buffer.clear()


@pytest.mark.parametrize("kind", [Yielding, Chaining, Buffering])
def test_a_snapshot_from_a_generator_function_is_read_eagerly(kind):
    chunks = capture_snapshot(machine := kind())
    machine.apply(1, b"ann +1")
    assert b"{}" == b"".join(chunks).strip()


def test_a_snapshot_from_any_other_iterator_is_read_lazily():
    read = []

    class Lazy(Bank):
        def snapshot(self):
            return (read.append(chunk) or chunk for chunk in super().snapshot())

    chunks = capture_snapshot(Lazy())
    assert [] == read
    assert [b"{}"] == list(chunks) == read


async def test_a_restart_from_a_yielded_snapshot_applies_no_command_twice(autojump_clock, tmp_path):
    async def deposit(cluster):
        for _ in range(100):
            await cluster.propose(b"ann +1")

    async with running("a", absent="a", disks=tmp_path, settings=Settings(trailing_entries=1)) as peers:
        for turn in range(1, 6):
            cluster = await peers.start("a", machine=Yielding())
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(deposit, cluster)
                await cluster.propose(b"ann +0")
                await cluster.snapshot()
            assert {"ann": 400 * turn} == await cluster.query(accounts)
            await peers.shutdown("a")


# -- queries -----------------------------------------------------------------------------------------------------------


async def test_a_query_sees_every_acknowledged_command(autojump_clock):
    async with running(absent="abc") as peers:
        leader, follower, _ = await start_banks(peers)
        peers.network.set_faults(delay_s=(0.001, 0.05))
        for balance in range(6, 30):
            await leader.propose(b"ann +1")
            assert {"ann": balance} == await follower.query(accounts)


async def test_only_a_local_query_works_without_a_quorum(autojump_clock):
    async with running(absent="abc") as peers:
        leader, *followers = await start_banks(peers)
        peers.network.isolate(leader.status().node_id)
        await (await peers.leader(among=[each.status().node_id for each in followers])).propose(b"ann +1")
        with pytest.raises(UnavailableError):
            await leader.query(lambda _: pytest.fail("the function was called"))
        assert {"ann": 5} == await leader.query(accounts, local=True)


async def coroutine_function(bank):
    return bank.accounts


@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize(
    ("function", "error", "message"),
    [
        (lambda bank: bank.accounts["nobody"], KeyError, "nobody"),
        (coroutine_function, ConfigurationError, "returned a coroutine"),
        (lambda bank: (name for name in bank.accounts), ConfigurationError, "returned a generator"),
        (lambda bank: bank.accounts.items(), ConfigurationError, "returned a dict_items"),
        (b"total", ConfigurationError, "takes a function"),
    ],
)
async def test_a_query_that_fails_leaves_the_peer_running(autojump_clock, function, error, message, local):
    async with Cluster("a", machine=Bank()) as cluster:
        with pytest.raises(error, match=message):
            await cluster.query(function, local=local)
        assert b"1" == await cluster.propose(b"ann +1")


async def test_a_query_needs_a_state_machine(autojump_clock):
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match="has no StateMachine"):
            await cluster.query(accounts)


async def test_the_hosting_worker_also_applies_each_command_to_a_second_state_machine(
    autojump_clock, tmp_path, monkeypatch, nursery
):
    applied_to = []

    class Notifying(Bank):
        def apply(self, position, command):
            applied_to.append(id(self))

    start = starter(tmp_path, monkeypatch, nursery, MemoryNetwork())
    first, second = await start("one", machine=Notifying()), await start("one", machine=Notifying())
    await second.propose(b"")
    await first.store.barrier()
    assert 3 == len(applied_to) == len(set(applied_to))
