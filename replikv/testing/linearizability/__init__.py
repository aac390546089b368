"""A linearizability checker: could a single map, serving one operation at a time, have produced these responses?

For a violation, the checker shows the longest valid order and explains why no operation can come next. Writing unique
values makes the check faster and more sensitive.

::

    recorder = Recorder(trio.current_time)
    with recorder.call("client 1", "put", "x", value=1) as op:
        op.ok(rev=await store.put("x", 1))
    ...
    verdict = check(recorder.history())
    assert verdict.outcome == "ok", verdict

A history is linearizable if each operation appears to take effect at one instant between its call and its return
(Herlihy & Wing 1990). Recording the correct status matters most: a failure that is recorded as unknown only weakens the
check, but an unknown outcome that is recorded as a failure makes it wrong.

The check is slowest with many clients on one key, unknown increments by different amounts, transactions that connect
all keys, or a violation late in such a history.

**File format.** ``python -m replikv.testing.linearizability FILE`` checks a JSON Lines file with one operation per
line. The fields are those of :class:`Operation`, except that ``called`` and ``returned`` are named ``call`` and
``return``. Other fields are ignored. :func:`register_map` lists the operations::

    {"client":"a","op":"put","key":"x","value":1,"call":0,"return":2,"status":"ok","rev":1}
    {"client":"b","op":"cas","key":"x","expect":1,"value":2,"call":1,"return":null,"status":"unknown"}
    {"client":"a","op":"get","key":"y","call":3,"return":4,"status":"ok","result":{"$absent":true}}
    {"client":"a","op":"cas","key":"y","expect":{"$absent":true},"value":3,"call":5,"return":6,"status":"ok","result":true}
    {"client":"a","op":"cas","key":"y","expect":4,"value":5,"call":7,"return":8,"status":"ok","result":false}
    {"client":"a","op":"setdefault","key":"y","value":6,"call":9,"return":10,"status":"ok","result":3}
    {"client":"a","op":"increment","key":"n","value":1,"call":11,"return":12,"status":"ok","result":1,"rev":3}
    {"client":"a","op":"update","value":{"p":7,"q":8},"call":13,"return":14,"status":"ok","rev":4}
    {"client":"a","op":"txn","value":{"compares":[["p","==",7]],"then":{"p":9},"reads":["q"]},"call":15,"return":16,"status":"ok","result":{"succeeded":true,"reads":{"q":8}}}
    {"client":"a","op":"pop","key":"p","call":17,"return":18,"status":"ok","result":9}
    {"client":"a","op":"delete","key":"p","call":19,"return":20,"status":"ok","result":false}
    {"client":"a","op":"put","key":"x","value":10,"call":21,"return":22,"status":"fail"}

``{"$absent": true}`` stands for ``replikv.ABSENT`` in any value, whereas null is an ordinary value. Writing a value of
your own that looks like this marker raises an error. Results are compared as typed JSON, so 1 is neither 1.0 nor true,
but the expected value of a ``cas`` is compared with Python's equality, as in the store. Record ``transact`` as a
``txn`` without compares.

**Using another checker.** The histories from ``simulate --history FILE`` and from chaos runs (``history.jsonl``) have
all ten fields on every line, and these properties:

- Each client has one operation in progress at a time, and an unknown operation is its last: client ``c1`` continues as
  ``c1.1``, and then as ``c1.2``. A client therefore corresponds to a process in Knossos or Porcupine, and an unknown
  operation to an ``:info``, or to one that returns at the very end.
- The history is complete, and interrupted operations are unknown. If the client called ``cluster.outcome``, the history
  has that response and its time.
- A failed or unknown ``get`` can be ignored.
- In a simulation, the times are sequence numbers, so no two are equal. In a chaos run, they are CLOCK_MONOTONIC
  seconds.
- Nothing else writes to these keys, no key expires, and no value is null.
- Each value is a string that is written to a key only once. Counters (``n0`` and ``n1``, or ``counter/`` in a chaos
  run) are only read and incremented by 1.
- An ``update`` or ``txn`` connects several keys: all ``r`` keys in a simulation, and ``pair/N/left`` with
  ``pair/N/right`` in a chaos run. Every other key can be checked separately.
- ``rev`` is null if the call does not return a revision or changed nothing. Revisions count all changes to the map, so
  those in a history have gaps.

**Modules.** ``history`` defines client operations, ``recorder`` records them, and ``model`` defines each operation's
effect on the map. ``partition`` splits a history by key and simplifies it, ``search`` looks for a valid order,
``evidence`` explains why none exists, and ``revisions`` checks that the revisions of writes are consistent.
"""

from replikv.testing.linearizability.checker import check, check_revisions
from replikv.testing.linearizability.history import Operation, read_history, write_history
from replikv.testing.linearizability.model import Condition, Model, Step, register_map
from replikv.testing.linearizability.recorder import Call, Recorder
from replikv.testing.linearizability.verdict import Verdict

__all__ = [
    "Call",
    "Condition",
    "Model",
    "Operation",
    "Recorder",
    "Step",
    "Verdict",
    "check",
    "check_revisions",
    "read_history",
    "register_map",
    "write_history",
]
