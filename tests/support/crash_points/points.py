"""Reports each disk change and each send of a simulated process, right after it has happened."""

import dataclasses
import re
from collections.abc import Callable
from pathlib import Path

from replikv.peer.network.protocol import decode
from replikv.testing.simulated_disk import PowerCut, SimulatedDisk, _OpenFile
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.disks import SimulatedNoteFiles
from replikv.testing.simulator.network import Endpoint
from replikv.testing.simulator.patching import Patch

_VARIABLE_PARTS = re.compile(r"[0-9a-f]{6,}[-.]?|(?<=backup)\.?[0-9a-f]+|[0-9T]+Z|\.[0-9]+")


@dataclasses.dataclass(frozen=True)
class Step:
    """Something that a process does to a disk or to the network, such as ``renames`` and ``snap``."""

    verb: str
    subject: str
    is_shared: bool = False
    """Whether other hosts can see its effect, which is true of sends and of changes to the backup location."""


@dataclasses.dataclass(frozen=True)
class Point:
    """The moment after a process has taken a step for the nth time since the procedure began."""

    process: str
    step: Step
    occurrence: int

    def __str__(self) -> str:
        return f"{self.process} {self.step.verb} {self.step.subject} #{self.occurrence}"


def watch_steps(patch: Patch, report: Callable[[BaseProcess, Step], None]) -> None:
    """Call ``report`` after each step until ``patch`` is undone. It may kill the process by setting ``exited``."""

    def watch(owner: type, name: str, describe: Callable[..., Step | None], *, interrupts: bool = False) -> None:
        def call(*arguments: object, **named: object) -> object:
            process = BaseProcess.current
            if process is None:
                return method(*arguments, **named)
            # A killed process finishes its time slice. The network ignores it, but its open files would not.
            if interrupts and process.exited:
                raise PowerCut
            result = method(*arguments, **named)
            if not process.exited and (step := describe(*arguments, **named)):
                report(process, step)
            if interrupts and process.exited:
                raise PowerCut
            return result

        method = patch.set(owner, name, call)

    for owner, name, describe in (
        (SimulatedDisk, "open", lambda _, path, create=False: _on_file("creates", path) if create else None),
        (SimulatedDisk, "rename", lambda _, __, path: _on_file("renames", path)),
        (SimulatedDisk, "unlink", lambda _, path: _on_file("deletes", path)),
        (SimulatedDisk, "sync_directory", lambda _, path: Step("syncs", f"{path.name}/")),
        (_OpenFile, "pwrite", lambda file, *_: _on_file("writes", file.path)),
        (_OpenFile, "_sync", lambda file, _: _on_file("syncs", file.path)),
    ):
        watch(owner, name, describe, interrupts=True)
    watch(SimulatedNoteFiles, "write", lambda *_: Step("writes", "lease notes"))
    watch(SimulatedNoteFiles, "remove", lambda *_: Step("deletes", "lease notes"))
    watch(Endpoint, "send_unreliable", lambda _, frame: _send(type(decode(frame, "a", "b")).__name__))
    watch(Endpoint, "post", _on_connection)


def _on_file(verb: str, path: Path) -> Step | None:
    name = _VARIABLE_PARTS.sub("", path.name).strip(".-")
    if "probe" in name or "lock" in name:  # these files have no content
        return None
    return Step(verb, name, is_shared="backups" in path.parts)


def _on_connection(end: Endpoint, delivery: Callable[..., object], frame: bytes = b"") -> Step | None:
    if delivery != end.other._arrive:  # not a frame, but the opening of a connection or flow control
        return None
    if b'"cluster_id"' in frame[:300]:
        return _send(f"a hello to {end.other.process.name}")
    return _send("a channel frame") if frame else None  # an empty frame only concludes a handshake


def _send(subject: str) -> Step:
    return Step("sends", subject, is_shared=True)
