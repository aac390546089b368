"""Recording, writing and reading histories."""

import contextlib
import inspect
import io
import json
import re
from pathlib import Path
from typing import Any

import pytest
import trio

from replikv import ABSENT, EncodingError, OutcomeUnknownError, UnavailableError
from replikv.testing import linearizability
from replikv.testing.linearizability import Operation, Recorder, check, read_history, write_history

FULL = Operation(
    client="c", op="cas", key="x", called=1.5, returned=2.25, status="ok", expect=ABSENT, value=None, result=True, rev=7
)


# -- lines of JSON -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "operation",
    [
        FULL,
        Operation(client=1, op="get", key="x", called=0, returned=1, status="ok", result=ABSENT),
        Operation(client=1, op="get", key="x", called=0, returned=1, status="ok", result=None),
        Operation(client=1, op="put", key="x", called=0.1, value={"a": [1, 2.0, True, None, "$absent"]}),
        Operation(client=1, op="put", key="", called=0, returned=1, status="fail", value='"$absent": '),
        Operation(client=1, op="txn", called=0, value={"then": {"x": ABSENT}, "compares": [["y", "==", ABSENT]]}),
    ],
)
def test_a_history_round_trips(operation: Operation, tmp_path: Path) -> None:
    """A written history is read back unchanged, with null and ABSENT as different values, by path or open file."""
    write_history([operation, operation], tmp_path / "history.jsonl")
    stream = io.StringIO()
    write_history([operation, operation], stream)
    assert [operation, operation] == read_history(tmp_path / "history.jsonl")
    assert [operation, operation] == read_history(stream.getvalue().splitlines())
    assert 2 == stream.getvalue().count("\n")


def test_each_operation_is_written_as_one_json_object() -> None:
    """The fields are those that the package's docstring describes."""
    stream = io.StringIO()
    write_history([FULL], stream)
    assert {
        "client": "c",
        "op": "cas",
        "key": "x",
        "value": None,
        "call": 1.5,
        "return": 2.25,
        "status": "ok",
        "expect": {"$absent": True},
        "result": True,
        "rev": 7,
    } == json.loads(stream.getvalue())


def test_the_documented_example_is_a_linearizable_history() -> None:
    """The example in the package's docstring covers every operation and every status."""
    history = read_history(re.findall(r"^ +(\{.*)$", linearizability.__doc__ or "", re.MULTILINE))
    assert "ok" == check(history).outcome
    assert {"ok", "fail", "unknown"} == {each.status for each in history}
    table = re.split(r"^=[= ]+$", inspect.getdoc(linearizability.register_map) or "", flags=re.MULTILINE)[2]
    assert set(re.findall(r"^(\w+) ", table, re.MULTILINE)) == {each.op for each in history}


def test_unknown_fields_and_empty_lines_are_ignored() -> None:
    """An operation without a response may also omit the response fields."""
    line = '{"client": 1, "op": "put", "key": "x", "value": 1, "call": 0, "status": "unknown", "node": "a"}'
    assert [Operation(client=1, op="put", key="x", value=1, called=0)] == read_history(["", line, " \n"])


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"status": "maybe"}, "ok, fail or unknown"),
        ({"status": None}, "invalid status: None"),
        ({"call": "1"}, "invalid call: '1'"),
        ({"call": True}, "invalid call: True"),
        ({"call": float("nan")}, "invalid times: called nan"),
        ({"return": 0}, "invalid times: called 1"),
        ({"return": None}, "no return time"),
        ({"key": 1}, "invalid key: 1"),
        ({"client": None}, "invalid client: None"),
        ({"rev": 1.5}, "invalid rev: 1.5"),
    ],
)
def test_an_invalid_operation_is_refused(change: dict[str, Any], words: str) -> None:
    """The error includes the line number and the reason."""
    good = {"client": 1, "op": "get", "key": "x", "call": 1, "return": 2, "status": "ok", "result": 1}
    with pytest.raises(ValueError, match=f"line 2 is not a valid operation: .*{words}"):
        read_history([json.dumps(good), json.dumps(good | change)])


@pytest.mark.parametrize("line", ["[1]", "{", '"x"', "[" * 100_000])
def test_a_line_that_is_not_a_json_object_is_refused(line: str) -> None:
    """This includes an incomplete line, which a killed process leaves behind."""
    with pytest.raises(ValueError, match="line 1 is not a valid operation"):
        read_history([line])


def test_a_get_without_a_result_is_refused() -> None:
    """A missing result would count as null."""
    line = '{"client": 1, "op": "get", "key": "x", "call": 1, "return": 2, "status": "ok"}'
    with pytest.raises(ValueError, match="a successful get must have a result"):
        read_history([line])


@pytest.mark.parametrize("value", [b"bytes", {1, 2}, float("nan"), {"$absent": True}, [{"$absent": 1}]])
def test_a_value_that_json_cannot_represent_is_refused(value: Any) -> None:
    """Writing raises an error instead of changing the value."""
    with pytest.raises((ValueError, TypeError)):
        write_history([Operation(client=1, op="put", key="x", value=value, called=0)], io.StringIO())


@pytest.mark.parametrize(
    ("operation", "words"),
    [
        (FULL, "c: cas 'x' absent => None -> True at revision 7 [1.5 .. 2.25]"),
        (Operation(client=1, op="put", key="x", value=None, called=0), "1: put 'x' None -> unknown [0 .. ]"),
        (Operation(client=1, op="get", key="x", called=0, returned=1, status="ok"), "1: get 'x' -> None [0 .. 1]"),
    ],
)
def test_str_of_an_operation_shows_its_client_request_response_and_times(operation: Operation, words: str) -> None:
    assert words == str(operation)


# -- the recorder ------------------------------------------------------------------------------------------------------


def test_the_return_time_is_recorded_when_ok_is_called() -> None:
    """It is not the time at which the ``with`` block exits."""
    moments = iter([1.0, 2.0, 3.0])
    recorder = Recorder(lambda: next(moments))
    with recorder.call("c", "put", "x", value=1) as op:
        op.ok(rev=5)
        next(moments)
    expected = Operation(client="c", op="put", key="x", value=1, called=1, returned=2, status="ok", rev=5)
    assert [expected] == recorder.history()


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (UnavailableError("no leader"), "fail"),
        (EncodingError("not an int"), "fail"),
        (OutcomeUnknownError("no answer", (1, 2)), "unknown"),
        (KeyError("x"), "unknown"),
        (KeyboardInterrupt(), "unknown"),
    ],
)
def test_an_error_is_recorded_and_reraised(error: BaseException, status: str) -> None:
    """Errors that rule out any effect are recorded as failures, and all others as unknown outcomes."""
    recorder = Recorder(iter(range(9)).__next__)
    with pytest.raises(type(error)), recorder.call(1, "increment", "x"):
        raise error
    assert [status] == [each.status for each in recorder.history()]


async def test_a_cancelled_operation_is_unknown(autojump_clock: trio.testing.MockClock) -> None:
    """An operation in progress is also unknown when the history is read."""
    recorder = Recorder(trio.current_time)
    with trio.move_on_after(1), recorder.call(1, "put", "x", value=1):
        await trio.sleep_forever()
    with recorder.call(1, "put", "x", value=2) as op:
        assert ["unknown", "unknown"] == [each.status for each in recorder.history()]
        op.ok()
    assert ["unknown", "ok"] == [each.status for each in recorder.history()]


def test_timestamps_increase_even_if_the_clock_stands_still_or_goes_back() -> None:
    """Trio's MockClock is one clock that stands still."""
    readings = iter([5.0, 5.0, 5.0, 4.0])
    recorder = Recorder(lambda: next(readings))
    for _ in range(2):
        with recorder.call(1, "put", "x", value=1) as op:
            op.ok()
    first, second = recorder.history()
    assert first.returned is not None
    assert second.returned is not None
    assert 5.0 == first.called < first.returned < second.called < second.returned < 5.1


def test_an_error_after_the_response_does_not_change_the_record() -> None:
    recorder = Recorder(iter(range(9)).__next__)
    with contextlib.suppress(KeyError), recorder.call(1, "get", "x") as op:
        op.ok(3)
        raise KeyError
    with recorder.call(1, "get", "x") as op:
        op.fail()
    assert [("ok", 3), ("fail", None)] == [(each.status, each.result) for each in recorder.history()]


def test_the_written_value_can_be_given_with_the_response() -> None:
    """What a ``transact`` call writes is known only when it finishes."""
    recorder = Recorder(iter(range(9)).__next__)
    with recorder.call(1, "txn") as op:
        op.ok({"succeeded": True, "reads": {}}, 4, value={"then": {"x": 1}})
    assert [{"then": {"x": 1}}] == [each.value for each in recorder.history()]


def test_recording_no_response_or_a_second_response_raises() -> None:
    """The first response is the one that is kept."""
    recorder = Recorder(iter(range(9)).__next__)
    with pytest.raises(RuntimeError, match="no response was recorded"), recorder.call(1, "get", "x"):
        pass
    with recorder.call(1, "get", "x") as op:
        op.ok(1)
        with pytest.raises(RuntimeError, match="already has a response"):
            op.ok(2)
    assert [("unknown", None), ("ok", 1)] == [(each.status, each.result) for each in recorder.history()]
