r"""Records traces of Raft cores in etcd's state tracing format, and checks them against etcd's specification.

::

    with Path("trace.ndjson").open("w") as file, tracing(file):
        ...  # run clusters in this process, all in one thread
    verdict = check_trace(Path("trace.ndjson").read_text().splitlines())
    assert verdict.accepted, f"line {verdict.line}: {verdict.reason}"

From the command line: ``python -m replikv.testing simulate --trace FILE`` and ``check-trace FILE``, which prints
the first line that the specification does not allow, and exits with 1.

A trace stops before the first event that it cannot represent, such as a restart, a snapshot or a joint configuration.
:attr:`Tracer.ended` gives the reason, which ``simulate`` prints to stderr. The ``tracer`` module lists these events,
and explains how replikv's steps are translated into the specification's.

``--trace`` therefore changes a seed's options, before any ``--set`` is applied. It disables crashes, upgrades, disk
faults, duplicate messages, snapshots, pre-votes and joins, and removes only one member at a time. Message loss,
reordering, stalls, clock drift and lease reads remain. The run has five seconds of faults in a small cluster with slow
heartbeats, because a model checker needs about a minute for a few hundred lines.

To check a trace with TLC and etcd's ``Traceetcdraft.tla``, wrap each line in etcd's envelope. The lines have no
timestamps, so remove the sorting step if you use etcd's ``validate.sh``:

.. code-block:: sh

    sed 's/.*/{"tag":"trace","event":&}/' FILE > etcd.ndjson
    JSON=etcd.ndjson java -cp tla2tools.jar:CommunityModules-deps.jar tlc2.TLC \
        -config Traceetcdraft.cfg Traceetcdraft.tla -lncheck final
"""

from replikv.testing.traces.checker import Verdict, check_trace
from replikv.testing.traces.tracer import Tracer, tracing

__all__ = ["Tracer", "Verdict", "check_trace", "tracing"]
