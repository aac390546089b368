"""Records traces of Raft cores in etcd's state tracing format, and checks them against etcd's specification.

::

    with Path("trace.ndjson").open("w") as file, tracing(file):
        ...  # run clusters in this process, all in one thread
    verdict = check_trace(Path("trace.ndjson").read_text().splitlines())
    assert verdict.accepted, f"line {verdict.line}: {verdict.reason}"

From the command line: ``python -m replikv.testing simulate --trace FILE`` and ``check-trace FILE``.
"""

from replikv.testing.traces.checker import Verdict, check_trace
from replikv.testing.traces.tracer import Tracer, tracing

__all__ = ["Tracer", "Verdict", "check_trace", "tracing"]
