"""The judges of a chaos run accept correct results, and report each kind of violation."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from replikv import OutcomeUnknownError, UnavailableError
from replikv.testing.chaos import Options, judge
from replikv.testing.chaos.judge import judge_counters, judge_effects, judge_holds
from replikv.testing.chaos.records import Deletion, Hold, OperationFile, read_operations
from replikv.testing.linearizability import Operation
from replikv.testing.watch_validation import HistoryChange


def operation(op: str, key: str | None = "register/1", *, status: str = "ok", **fields: Any) -> Operation:
    given = {"client": "c", "called": 0.0, "returned": 1.0, **fields}
    return Operation(op=op, key=key, status=status, **given)  # type: ignore[arg-type]


# -- effects -----------------------------------------------------------------------------------------------------------

PUT = HistoryChange(5, "register/1", "put", "v")


@pytest.mark.parametrize(
    "right",
    [
        [operation("put", value="v", rev=5)],
        [operation("put", value="v", status="unknown")],
        [operation("put", value="w", status="fail")],
        [operation("put", value="w", rev=6)],  # no watcher has this revision
        [operation("txn", None, value={"then": {"register/1": "v"}, "reads": []}, rev=5)],
    ],
)
def test_effects_that_match_the_responses_pass(right: list[Operation]) -> None:
    """A value is written at the revision that its client saw. A write with an unknown outcome may or may not take
    effect.
    """
    assert [] == judge_effects(right, [PUT])


@pytest.mark.parametrize(
    ("wrong", "changes", "why"),
    [
        ([operation("put", value="v", status="fail")], [PUT], "reported as failed"),
        ([operation("put", value="v", rev=4)], [PUT, HistoryChange(4, "k", "put", "w")], "reported revision"),
        ([operation("update", None, value={"register/1": "w"}, rev=5)], [PUT], "reported revision"),
        ([], [PUT, HistoryChange(7, "register/1", "put", "v")], "2 times"),
    ],
)
def test_effects_that_contradict_the_responses_are_reported(
    wrong: list[Operation], changes: list[HistoryChange], why: str
) -> None:
    """The cases are a failed write that took effect, a write at a different revision, and a write that was applied
    twice.
    """
    (found,) = judge_effects(wrong, changes)
    assert why in found


# -- counters ----------------------------------------------------------------------------------------------------------

ONE = operation("increment", "counter/1", result=1)
TWO = operation("increment", "counter/1", result=2)
LOST = operation("increment", "counter/1", status="unknown")


def test_counters_that_add_up_pass() -> None:
    """An increment with an unknown outcome counts once, or not at all."""
    assert [] == judge_counters([ONE, TWO], [], {"n1": {"counter/1": 2}})
    for total in (2, 3):
        assert [] == judge_counters([ONE, TWO, LOST], [], {"n1": {"counter/1": total}})


@pytest.mark.parametrize(
    ("operations", "total", "changes", "why"),
    [
        ([ONE, TWO], 3, [], "is 3 on n1 after 2"),
        ([ONE, TWO], 1, [], "is 1 on n1 after 2"),
        ([ONE, ONE, LOST], 2, [], "the same sum"),
        ([ONE, LOST], 4, [], "is 4 on n1"),
        ([ONE, TWO], 2, [HistoryChange(9, "counter/1", "put", 3, previous=1)], "from 1 to 3"),
    ],
)
def test_counters_that_do_not_add_up_are_reported(
    operations: list[Operation], total: int, changes: list[HistoryChange], why: str
) -> None:
    """Violations: a sum that is too large or too small, a repeated sum, and a step of more than one."""
    (found,) = judge_counters(operations, changes, {"n1": {"counter/1": total}})
    assert why in found


# -- holders -----------------------------------------------------------------------------------------------------------


def hold(token: int, entered: float, believed: float, name: str = "lock/0") -> Hold:
    return Hold(name, f"key/{token}", token, f"who/{token}", entered, believed)


def created(token: int) -> HistoryChange:
    return HistoryChange(token, f"key/{token}", "put", "", created=True)


def fenced(rev: int, token: int) -> HistoryChange:
    return HistoryChange(rev, "fenced/lock/0", "put", token)


def deleted(rev: int, token: int) -> HistoryChange:
    return HistoryChange(rev, f"key/{token}", "expire")


def test_consecutive_holders_pass() -> None:
    """Each holder starts after the previous one stops relying on the lock, and relies on it only while its
    key exists.
    """
    holds = [hold(2, 1.0, 2.0), hold(5, 2.0, 3.0), hold(6, 1.0, 3.0, "lock/1")]
    gone = [Deletion("key/2", 4, 2.0), Deletion("key/5", 7, 3.5), Deletion("key/9", 9, 0.0)]
    assert [] == judge_holds(holds, gone, [created(2), fenced(3, 2), deleted(4, 2), created(5), fenced(6, 5)])


@pytest.mark.parametrize(
    ("holds", "gone", "changes", "why"),
    [
        ([hold(2, 1.0, 2.1), hold(5, 2.0, 3.0)], [], [], "at once"),
        ([hold(2, 1.0, 4.0), hold(5, 4.5, 5.0), hold(7, 3.0, 6.0)], [], [], "at once"),
        ([hold(2, 1.0, 2.1)], [Deletion("key/2", 4, 2.0)], [], "was deleted at"),
        ([], [], [fenced(6, 5), fenced(7, 2)], "after a newer token"),
        ([], [], [created(2), deleted(4, 2), fenced(6, 2)], "after its lock was lost"),
    ],
)
def test_overlapping_holders_and_stale_fencing_tokens_are_reported(
    holds: list[Hold], gone: list[Deletion], changes: list[HistoryChange], why: str
) -> None:
    """So is a holder that still relies on a lock after its key was deleted."""
    assert why in judge_holds(holds, gone, changes)[0]


# -- files of a run ----------------------------------------------------------------------------------------------------


def test_an_operations_status_comes_from_its_last_recorded_line(tmp_path: Path) -> None:
    """An operation without a response line has an unknown outcome. A torn line is ignored."""
    file = OperationFile(tmp_path / "n1.0.calls")
    with file.call("c", "put", "k", value="v") as done:
        done.ok(rev=1)
    with pytest.raises(UnavailableError), file.call("c", "put", "k", value="w"):
        raise UnavailableError("no")
    with pytest.raises(OutcomeUnknownError), file.call("c", "put", "k", value="x"):
        raise OutcomeUnknownError("perhaps", (1, 1))
    file.close()
    with (tmp_path / "n1.0.calls").open("a") as torn:
        torn.write('{"client": "c", "op": "put", "key"')
    assert ["ok", "fail", "unknown"] == [operation.status for operation in read_operations(tmp_path)]


FINAL: dict[str, Any] = {
    "unwell": [],
    "digests": {"n1": [7, "aa"], "n2": [7, "aa"]},
    "items": {"n1": {"revision": 1, "items": {"register/1": "v"}}, "n2": {"revision": 1, "items": {"register/1": "v"}}},
    "values": {"n1": {"register/1": "v"}},
}


def leave(directory: Path, **final: Any) -> None:
    """Write the files of a small run: one put, one read of it, and one watcher."""
    Options(directory=directory).save()
    (directory / "final.json").write_text(json.dumps(FINAL | final))
    file = OperationFile(directory / "n1.0.calls")
    with file.call("c", "put", "register/1", value="v") as done:
        done.ok(rev=1)
    with file.call("d", "get", "register/1") as done:
        done.ok("v")
    file.close()
    line = {"watcher": "n1.0/all", "stream": 1}
    change = {"kind": "put", "key": "register/1", "value": "v", "previous": None, "rev": 1, "created": True}
    lines: list[dict[str, Any]] = [
        {**line, "event": "begin", "since": 0},
        {**line, "event": "change", **change},
        {**line, "event": "progress", "rev": 1},
    ]
    (directory / "n1.0.watches").write_text("".join(json.dumps(one) + "\n" for one in lines))


def test_a_correct_run_passes(tmp_path: Path) -> None:
    """No judge reports a violation, and the counts cover all records."""
    leave(tmp_path)
    verdicts, counts = judge(tmp_path, 10.0)
    assert {} == {name: found for name, found in verdicts.items() if found}
    assert (2, 1, 2) == (counts["operations ok"], counts["revisions"], counts["stream events"])


@pytest.mark.parametrize(
    ("judge_name", "wrong"),
    [
        ("liveness", {"unwell": ["n1 ended"]}),
        ("equal replicas", {"digests": {"n1": [7, "aa"], "n2": [7, "bb"]}}),
        ("equal replicas", {"items": {**FINAL["items"], "n2": {"revision": 1, "items": {}}}}),
    ],
)
def test_a_failed_recovery_or_diverged_replicas_are_reported(
    tmp_path: Path, judge_name: str, wrong: dict[str, Any]
) -> None:
    leave(tmp_path, **wrong)
    verdicts, _ = judge(tmp_path, 10.0)
    assert [judge_name] == [name for name, found in verdicts.items() if found]


def wait_for_a_tick() -> None:
    """Calls within one tick of the clock count as concurrent, and a tick lasts 15.6 ms on Windows."""
    began = time.monotonic()
    while time.monotonic() == began:
        time.sleep(0.001)


def test_a_stale_read_is_reported(tmp_path: Path) -> None:
    """A read of a replaced value violates linearizability."""
    leave(tmp_path)
    file = OperationFile(tmp_path / "n2.0.calls")
    wait_for_a_tick()
    with file.call("e", "put", "register/1", value="w") as done:
        done.ok(rev=2)
    wait_for_a_tick()
    with file.call("f", "get", "register/1") as done:
        done.ok("v")
    file.close()
    verdicts, _ = judge(tmp_path, 10.0)
    assert {"linearizability", "linearizability by revisions"} == {name for name, found in verdicts.items() if found}


def test_a_watcher_that_missed_a_change_is_reported(tmp_path: Path) -> None:
    """Two watchers of all keys must receive the same changes."""
    leave(tmp_path)
    text = (tmp_path / "n1.0.watches").read_text()
    (tmp_path / "n2.0.watches").write_text(
        "".join(line for line in text.replace("n1.0/all", "n2.0/all").splitlines(keepends=True) if "put" not in line)
    )
    verdicts, _ = judge(tmp_path, 10.0)
    assert ["watches"] == [name for name, found in verdicts.items() if found]
