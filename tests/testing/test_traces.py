"""Traces of real runs are accepted as steps of etcd's specification, and falsified traces are rejected.

``python -m replikv.testing simulate --trace FILE`` writes traces; tests/README.md describes them.
"""

import collections
import contextlib
import io
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from support.clusters import running
from support.planted import planted
from support.tiers import long, slow

from replikv.peer.bootstrap.disk_rollback import RollbackCheck
from replikv.raft import elections, reconfiguration, replication
from replikv.raft.core import Raft
from replikv.raft.node import RawNode
from replikv.raft.progress import Tracker
from replikv.raft.roles import Role
from replikv.testing.__main__ import main
from replikv.testing.simulator import Options, run
from replikv.testing.simulator.options import RATES
from replikv.testing.traces import Verdict, check_trace, tracing
from replikv.testing.traces.format import NodeNumbers

SHORT = {
    "chaos_s": "2.5",
    "calm_s": "4",
    "heartbeat_s": "0.1",
    "changes": "1.2",
    "partitions": "0.4",
    "transfers": "1.5",
    "peers": "5",
}
# Some interleavings of membership changes and faults cannot be traced. Either one alone always can.
STEADY = SHORT | {"warm": "1", "ephemeral": "0", "voters_max": "5"}
ELECTIONS = STEADY | {"changes": "0", "transfers": "4"}
CHANGES = STEADY | dict.fromkeys([*RATES, "loss", "late", "reorder"], "0") | {"changes": "4"}
UNTRACEABLE = {"chaos_s": "5", "calm_s": "5", "outage": "none", "drills": "0", "disaster": "none"}

Event = dict[str, Any]
Falsified = tuple[list[Event], int]
"""A trace, and the number of the first line that must be rejected, from 1."""


def trace_of(options: Options) -> tuple[list[str], str | None]:
    """Return the lines of a run's trace, and why the trace ends before the run, or None."""
    file = io.StringIO()
    with tracing(file) as tracer:
        run(options)
    return file.getvalue().splitlines(), tracer.ended


@contextlib.contextmanager
def without_extensions() -> Iterator[None]:
    """Turn off the three rules for learning the commit index that the specification lacks. Each would end a trace."""
    commit_saved = Raft.commit_saved

    def commit_only_as_leader(raft: Raft, index: int) -> None:
        if raft.role is Role.LEADER:
            commit_saved(raft, index)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(elections, "_learn_commit", lambda raft, message: False)
        patch.setattr(RollbackCheck, "inspect", lambda self, message: None)
        patch.setattr(Raft, "commit_saved", commit_only_as_leader)
        yield


def plain_trace(seed: int, values: dict[str, str]) -> tuple[list[str], str | None]:
    with without_extensions():
        return trace_of(Options.draw(seed).traceable().with_values(values))


def count_events(lines: list[str]) -> collections.Counter[str]:
    return collections.Counter(json.loads(line)["name"] for line in lines)


def assert_accepted(lines: list[str], seed: int) -> None:
    verdict = check_trace(lines)
    assert verdict.accepted, f"seed {seed}, line {verdict.line}: {verdict.reason}"


def check_events(events: list[Event]) -> Verdict:
    return check_trace(map(json.dumps, events))


@pytest.fixture(scope="module")
def trace() -> list[Event]:
    """A short trace with all events that the tests below falsify."""
    needed = collections.Counter(BecomeLeader=2, ChangeConf=1, ApplyConfChange=2, ReceiveAppendEntriesRequest=20)
    traces = (plain_trace(seed, SHORT)[0] for seed in range(2, 30))
    return [json.loads(line) for line in next(lines for lines in traces if needed <= count_events(lines))]


# -- accepted ----------------------------------------------------------------------------------------------------------


@pytest.mark.fast_cases(first=1)
@pytest.mark.slow_cases(every=3)
@pytest.mark.parametrize("seed", [1, *map(slow, range(2, 5)), *map(long, range(5, 41))])
@pytest.mark.parametrize(
    ("values", "events"),
    [(ELECTIONS, {"BecomeLeader", "BecomeFollower", "Commit"}), (CHANGES, {"ChangeConf", "ApplyConfChange", "Commit"})],
    ids=["elections", "changes"],
)
def test_traces_of_runs_are_accepted(values: dict[str, str], events: set[str], seed: int) -> None:
    """The specification allows whole runs with partitions, loss and transfers, and runs with membership changes."""
    lines, ended = plain_trace(seed, values)
    assert ended is None
    assert_accepted(lines, seed)
    assert events <= count_events(lines).keys()


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, long(100)])
def test_traces_with_membership_changes_during_faults_are_accepted(count: int) -> None:
    """A few of these traces end early, at a step that the specification lacks, and are valid up to there."""
    ends, events = [], collections.Counter[str]()
    for seed in range(1, count + 1):
        lines, ended = plain_trace(seed, STEADY | {"chaos_s": "5", "changes": "0.8", "transfers": "0.4"})
        assert_accepted(lines, seed)
        events += count_events(lines)
        if ended is not None:
            ends.append(f"seed {seed}: {ended}")
    assert len(ends) <= 1 + count // 12, ends
    assert events["ApplyConfChange"] >= 3 * count
    assert events["BecomeLeader"] > count


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 4])
def test_partial_traces_of_untraceable_runs_are_accepted(seed: int) -> None:
    """The trace ends before the first restart, snapshot, pre-vote or joint change, and is valid up to there."""
    values = {"chaos_s": "4", "calm_s": "4", "crashes": "0.5", "late_starts": "0", "start": "members"}
    lines, ended = trace_of(
        Options.draw(seed, "none").with_values(values | {"duplication": "0", "cuts_in_writes": "0"})
    )
    assert_accepted(lines, seed)
    assert ended
    assert len(lines) > 20


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("count", [2, long(50)])
@pytest.mark.parametrize("traceable", [True, False])
def test_many_traces_are_accepted(traceable: bool, count: int) -> None:
    """With the core's extensions enabled, a trace is valid up to the first step that the specification lacks."""
    for seed in range(1, count + 1):
        drawn = Options.draw(seed)
        options = drawn.traceable().with_values(SHORT) if traceable else drawn.with_values(UNTRACEABLE)
        assert_accepted(trace_of(options)[0], seed)


async def test_real_clusters_are_traced(autojump_clock: trio.abc.Clock) -> None:
    """``tracing`` covers every core in the process, with any event loop and any node ids."""
    file = io.StringIO()
    with tracing(file) as tracer:
        async with running("abc") as peers:
            leader = await peers.leader()
            for number in range(20):
                await leader.store.put(f"key/{number}", number)
            await peers.converge()
            ended = tracer.ended  # voters in memory leave the cluster when they stop, several at once
    lines = file.getvalue().splitlines()

    verdict = check_trace(lines)
    assert verdict.accepted, f"line {verdict.line}: {verdict.reason}"
    assert ended is None
    assert sum(json.loads(line)["name"] == "Replicate" for line in lines) > 20


@pytest.mark.portable
def test_traces_in_etcds_own_format_are_accepted(trace: list[Event]) -> None:
    """In etcd, each event has an envelope, and each node starts with an empty log followed by membership changes that
    add the initial members.
    """
    events: list[Event] = []
    for event in trace:
        if event["name"] == "InitState":
            bare = {**event, "state": {**event["state"], "commit": 0}, "log": 0, "conf": [[], []]}
            events += [bare, {**bare, "name": "BecomeFollower"}]
            events.append({**event, "name": "ApplyConfChange", "prop": {"cc": {"newconf": event["conf"][0]}}})
        else:
            events.append(event)
    verdict = check_events([{"tag": "trace", "event": event} for event in events])
    assert verdict.accepted, f"line {verdict.line}: {verdict.reason}"


# -- rejected ----------------------------------------------------------------------------------------------------------


def at(trace: list[Event], name: str, number: int = 2) -> tuple[list[Event], int, Event]:
    """Return a copy of the trace, and the index and the event of the ``number``-th occurrence of a name."""
    trace = json.loads(json.dumps(trace))
    index = [place for place, event in enumerate(trace) if event["name"] == name][number - 1]
    return trace, index, trace[index]


def raised_commit(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "Commit")
    event["state"]["commit"] += 1
    return trace, index + 1


def raised_commit_of_a_follower(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "ReceiveAppendEntriesRequest", 20)
    event["state"]["commit"] += 1
    return trace, index + 1


def changed_vote(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "SendRequestVoteRequest")
    event["state"]["vote"] = event["msg"]["to"]
    return trace, index + 1


def lowered_term(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "SendAppendEntriesRequest", 30)
    event["state"]["term"] -= 1
    return trace, index + 1


def another_number_of_entries(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "SendAppendEntriesRequest", 1)
    event["msg"]["entries"] += 1
    return trace, index + 1


def message_that_was_not_sent(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "ReceiveAppendEntriesRequest", 10)
    event["msg"]["term"] += 1
    return trace, index + 1


def message_received_twice(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "ReceiveRequestVoteResponse")
    trace.insert(index + 1, json.loads(json.dumps(event)))
    return trace, index + 2


def another_configuration(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "ApplyConfChange")
    event["prop"]["cc"]["newconf"].append("77")
    return trace, index + 1


def another_change(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "ChangeConf", 1)
    added = event["prop"]["cc"]["changes"][0]
    added["action"] = {"RemoveServer": "AddLearner"}.get(added["action"], "RemoveServer")
    return trace, index + 1


def lost_election(trace: list[Event]) -> Falsified:
    trace, index, _ = at(trace, "BecomeLeader")
    del trace[index]
    return trace, index + 1


def election_without_votes(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "BecomeLeader")
    votes = [
        place
        for place, other in enumerate(trace[:index])
        if other["name"] == "ReceiveRequestVoteResponse" and other["msg"]["term"] == event["state"]["term"]
    ]
    for place in reversed(votes):
        del trace[place]
    return trace, index + 1 - len(votes)


def longer_log(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "ReceiveAppendEntriesRequest", 15)
    event["log"] += 1
    return trace, index + 1


def another_role(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "Ready", 40)
    event["role"] = "StatePreCandidate"
    return trace, index + 1


def configuration_ahead_of_its_entry(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "ApplyConfChange", 1)
    event["conf"] = [event["prop"]["cc"]["newconf"], []]
    event["conf"][0] = [*event["conf"][0], "77"]
    return trace, index + 1


def no_such_event(trace: list[Event]) -> Falsified:
    trace, index, event = at(trace, "Commit", 3)
    event["name"] = "Uncommit"
    return trace, index + 1


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "falsify",
    [
        raised_commit,
        raised_commit_of_a_follower,
        changed_vote,
        lowered_term,
        another_number_of_entries,
        message_that_was_not_sent,
        message_received_twice,
        another_configuration,
        another_change,
        lost_election,
        election_without_votes,
        longer_log,
        another_role,
        configuration_ahead_of_its_entry,
        no_such_event,
    ],
)
def test_falsified_traces_are_rejected(trace: list[Event], falsify: Callable[[list[Event]], Falsified]) -> None:
    """A trace with one changed event is rejected at the right line."""
    falsified, line = falsify(trace)
    verdict = check_events(falsified)
    assert not verdict.accepted
    assert verdict.line == line, f"line {verdict.line}: {verdict.reason}"


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "bug",
    [
        "elect-by-one-vote",
        "count-half-as-a-majority",
        "let-the-commit-index-go-back",
        "take-a-rejection-for-an-acknowledgement",
        "vote-twice",
    ],
)
def test_traces_of_cores_with_planted_bugs_are_rejected(bug: str) -> None:
    """A trace records what the core really does, so bugs in elections and quorum counting make it invalid."""

    def shows(seed: int) -> bool:
        with planted(bug):
            lines, _ = trace_of(Options.draw(seed).traceable().with_values({**SHORT, "chaos_s": "1", "calm_s": "3"}))
        return not check_trace(lines).accepted

    assert any(shows(seed) for seed in range(1, 41))


@pytest.mark.parametrize("line", ["", "[]", "{}", '{"name": 1}', '{"name": "Commit", "nid": "1"}', "\x00"])
def test_lines_without_an_event_are_rejected(trace: list[Event], line: str) -> None:
    """A damaged trace must not pass as valid."""
    verdict = check_trace([*map(json.dumps, trace[:20]), line])
    assert verdict.line == 21


# -- patches of the core -----------------------------------------------------------------------------------------------


def test_tracing_restores_the_cores_original_functions() -> None:
    """Tracing therefore costs nothing outside the ``with`` block."""
    places = [
        (Raft, ("__init__", "become_follower", "become_candidate", "become_leader", "send", "step")),
        (RawNode, ("ready",)),
        (Tracker, ("switch",)),
        (replication, ("append", "maybe_commit")),
        (elections, ("_learn_commit",)),
        (reconfiguration, ("apply",)),
    ]
    before = [vars(owner)[name] for owner, names in places for name in names]
    with tracing(io.StringIO()):
        traced = [vars(owner)[name] for owner, names in places for name in names]
    assert [vars(owner)[name] for owner, names in places for name in names] == before
    assert not any(one is other for one, other in zip(traced, before, strict=True))
    assert {one.__module__.partition(".")[2] for one in before if one is not None} <= {
        "raft.core",
        "raft.node",
        "raft.progress",
        "raft.replication",
        "raft.elections",
        "raft.reconfiguration",
    }


def test_members_that_never_start_are_in_the_trace() -> None:
    """The specification requires an initial state for every initial member, even in a very short trace."""
    lines, ended = trace_of(Options.draw(2).traceable().with_values({"chaos_s": "0.15", "calm_s": "0"}))
    begun = [json.loads(line)["nid"] for line in lines if '"InitState"' in line]
    assert ended is None
    assert sorted(begun) == json.loads(lines[0])["conf"][0]
    assert json.loads(lines[-1])["name"] == "InitState"
    assert check_trace(lines).accepted


def test_node_ids_map_to_distinct_decimal_numbers() -> None:
    """An id such as "n7" keeps its number if that is free. Other ids get a stable generated number, and only the empty
    id maps to "0".
    """
    numbers = NodeNumbers()
    assert [numbers.one(node_id) for node_id in ("", "n7", "12", "n12")] == ["0", "7", "12", numbers.one("n12")]
    names = ["alpha", "n0", "n07", "n12", "7", "½", "n٣"]
    assert len({numbers.one(name) for name in names} | {"7", "12", "0"}) == len(names) + 3
    assert all(numbers.one(name).isascii() and int(numbers.one(name)) > 12 for name in names)
    assert numbers.one("alpha") == NodeNumbers().one("alpha")


def test_check_trace_accepts_a_simulated_trace(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """``simulate --trace`` writes a file that ``check-trace`` accepts. A rejected line is reported as FILE:LINE."""
    file = tmp_path / "trace.ndjson"
    simulate = ["simulate", "--seeds", "2", "--trace", str(file), "--set", "chaos_s=1"]
    assert main(simulate) == 0
    assert main(["check-trace", str(file)]) == 0
    assert "lines, all valid steps" in capsys.readouterr().out

    lines = file.read_text("utf-8").splitlines()
    place = next(place for place, line in enumerate(lines) if '"Commit"' in line)
    event = json.loads(lines[place])
    event["state"]["commit"] += 1
    lines[place] = json.dumps(event)
    file.write_text("\n".join(lines), "utf-8")
    assert main(["check-trace", str(file)]) == 1
    assert f"{file}:{place + 1}: " in capsys.readouterr().out
    assert main(["check-trace", str(tmp_path / "none")]) == 2
    (tmp_path / "empty").touch()
    assert main(["check-trace", str(tmp_path / "empty")]) == 2
