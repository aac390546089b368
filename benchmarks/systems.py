"""The systems that can be compared: replikv, the bare pipeline, and others if they are installed."""

import contextlib
import dataclasses
import functools
import importlib.metadata
import importlib.util
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from benchmarks import others, peers, pipeline
from benchmarks.children import Child, ChildFailedError, source_of
from benchmarks.member import Member

__all__ = ["SYSTEMS", "RunningSystem", "System"]

LEADER_TIMEOUT_S: Final = 20.0


@dataclasses.dataclass(frozen=True, slots=True)
class System:
    """A system under test: how to run one of its members, and which operations it supports."""

    serve: Callable[..., None]
    """The entry point of a child process, called as ``serve(pipe, member)``."""
    operations: Sequence[str] = ("put", "get", "read")
    followers: bool = True
    """Whether followers also accept the operations."""
    programs: Sequence[str] = ()
    """The executables that must be on the PATH."""
    packages: Sequence[str] = ()
    """The import names of the required Python packages."""
    install: str = ""
    """Instructions for installing the system's dependencies."""

    def is_installed(self) -> bool:
        """Return whether all required programs and packages are installed."""
        return all(map(shutil.which, self.programs)) and all(map(importlib.util.find_spec, self.packages))

    def missing_note(self, name: str) -> str:
        """Return the note that appears in the results if the system is not installed."""
        return f"{name} is not installed. To include it: {self.install}"

    @contextlib.contextmanager
    def run(self, name: str, directory: Path, package: Path | None = None) -> Iterator[RunningSystem]:
        """Run three members for the duration of the ``with`` block, optionally with another ``replikv`` package."""
        directory.mkdir()
        source = source_of(package, directory) if package else None
        with contextlib.ExitStack() as stack:
            children = [
                stack.enter_context(Child(f"{name} {member.name}", self.serve, member, source=source))
                for member in Member.three(directory)
            ]
            yield RunningSystem(name, self, children)


@dataclasses.dataclass(frozen=True, slots=True)
class RunningSystem:
    """A running system under test, with three child processes that each run a member or a member's client."""

    name: str
    system: System
    members: Sequence[Child]

    def roles(self) -> Mapping[str, Child]:
        """Wait until a leader is elected and return it. If followers accept operations, also return one follower.

        Raise ChildFailedError if no leader is elected in time or a child process fails.
        """
        deadline = time.monotonic() + LEADER_TIMEOUT_S
        while time.monotonic() < deadline:
            leading = [member.call("leads") for member in self.members]
            if leading.count(True) == 1:
                roles = {"leader": self.members[leading.index(True)]}
                if self.system.followers:
                    roles["follower"] = self.members[leading.index(False)]
                return roles
            time.sleep(0.1)
        raise ChildFailedError(f"{self.name} did not elect a leader within {LEADER_TIMEOUT_S:.0f} s")

    def cpu_s(self) -> float | None:
        """Return the total CPU time of all processes, or None if the OS does not report it."""
        times: list[float | None] = [member.call("cpu") for member in self.members]
        known = [one for one in times if one is not None]
        return sum(known) if len(known) == len(times) else None


_ETCD_INSTALL: Final = "install etcd (https://etcd.io/docs/latest/install/) and run: pip install grpcio"

SYSTEMS: Final[Mapping[str, System]] = {
    "replikv": System(peers.serve_trio),
    "replikv on asyncio": System(peers.serve_asyncio),
    "replikv on threads": System(peers.serve_threads),
    "pipeline": System(pipeline.serve, ("put",)),
    "etcd": System(others.serve_etcd, ("put", "get"), programs=["etcd"], packages=["grpc"], install=_ETCD_INSTALL),
    "gateway": System(
        others.serve_gateway, ("put", "get"), packages=["grpc", "h2"], install="pip install grpcio h11 h2 protobuf"
    ),
    "Redis": System(others.serve_redis, ("put",), followers=False, programs=["redis-server"], install="install Redis"),
    "PySyncObj": System(
        functools.partial(others.serve_pysyncobj, batches=True),
        ("put", "read"),
        packages=["pysyncobj"],
        install="pip install pysyncobj",
    ),
    "PySyncObj, no batches": System(
        functools.partial(others.serve_pysyncobj, batches=False),
        ("put", "read"),
        packages=["pysyncobj"],
        install="pip install pysyncobj",
    ),
}
