"""A linearizability checker: could a single map, serving one operation at a time, have produced these responses?

::

    recorder = Recorder(trio.current_time)
    with recorder.call("client 1", "put", "x", value=1) as op:
        op.ok(rev=await store.put("x", 1))
    ...
    verdict = check(recorder.history())
    assert verdict.outcome == "ok", verdict

``history`` defines client operations, ``recorder`` records them, and ``model`` defines each operation's effect on the
map. ``partition`` splits a history by key and simplifies it, ``search`` looks for a valid order, ``evidence`` explains
why none exists, and ``revisions`` checks that the revisions of writes are consistent. To check a file, run ``python -m
replikv.testing.linearizability FILE``. docs/histories.md describes the file format and the rationale.
"""

from __future__ import annotations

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
