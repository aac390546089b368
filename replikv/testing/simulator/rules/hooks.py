"""Hooks that attach checks to the methods of peer classes."""

import abc
import inspect
from collections.abc import Callable
from typing import Any, ClassVar

from replikv.peer.driver import Driver
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.host import Host
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import World

__all__ = ["Checks", "host_of", "node_of"]


class Checks(abc.ABC):
    """A group of invariant checks, each of which runs before or after a method of the peer.

    A check is called with the current simulated process, followed by the method's arguments.

    Checks are skipped in killed processes. A failed check stops the run directly, so that the peer cannot catch the
    exception.
    """

    in_disasters: ClassVar[bool] = False
    """Whether these checks keep running in disaster scenarios, where the cluster may no longer have one shared log."""

    def __init__(self, world: World, patch: Patch) -> None:
        self._world = world
        self._options = world.options
        self._patch = patch

    @abc.abstractmethod
    def install(self) -> None:
        """Attach the checks to the methods that they wrap."""

    def _before(self, owner: object, name: str, check: Callable[..., object]) -> None:
        def call(*arguments: Any, **named: Any) -> Any:
            self._run(check, *arguments)
            return method(*arguments, **named)

        method = self._patch.set(owner, name, call)

    def _after(self, owner: object, name: str, check: Callable[..., object]) -> None:
        """Run ``check`` after the method, passing its return value as ``result``.

        To attach both kinds of check to an async method, call ``_after`` first and :meth:`_before` second.
        """

        def call(*arguments: Any, **named: Any) -> Any:
            self._run(check, *arguments, result=(result := method(*arguments, **named)))
            return result

        async def call_async(*arguments: Any, **named: Any) -> Any:
            self._run(check, *arguments, result=(result := await method(*arguments, **named)))
            return result

        is_async = inspect.iscoroutinefunction(getattr(owner, name))
        method = self._patch.set(owner, name, call_async if is_async else call)

    def _run(self, check: Callable[..., object], *arguments: Any, **result: Any) -> None:
        process = BaseProcess.current
        if isinstance(process, Process) and not process.exited and (self.in_disasters or not process.oracle.closed):
            try:
                check(process, *arguments, **result)
            except Exception as exc:
                process.world.fail(exc)


def node_of(driver: Driver) -> ObservedNode:
    """Return the simulator's ground-truth record of the node that ``driver`` runs."""
    assert isinstance(driver._observer, ObservedNode)
    return driver._observer


def host_of(process: BaseProcess) -> Host:
    """Return the host that a process runs on."""
    assert isinstance(process.host, Host)
    return process.host
