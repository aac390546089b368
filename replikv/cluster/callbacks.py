"""The functions registered with ``Cluster.on_change``."""

from __future__ import annotations

import contextlib
import inspect
import traceback
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, TypeAlias, TypeVar

import trio

from replikv.cluster.effective_changes import EffectiveChanges, Target
from replikv.cluster.listeners import Listeners
from replikv.errors import ClusterClosedError, ConfigurationError
from replikv.jobs.host import JobHost
from replikv.process.exception_groups import is_cancellation
from replikv.process.logs import Logger, get_logger
from replikv.store.bound.binding import Binding
from replikv.store.change import Change
from replikv.store.store import Store
from replikv.store.watches.subscriptions import log_exit

__all__ = ["CallbackFunction", "Callbacks", "Invoker", "invoke_in_task"]

CallbackFunction = TypeVar("CallbackFunction", bound=Callable[[], object] | Callable[[Change], object])

Invoker: TypeAlias = Callable[[Callable[[], object]], Awaitable[None]]
"""Calls a function wherever an API runs the application's code, and awaits its result if that is awaitable."""


@trio.lowlevel.disable_ki_protection  # this runs application code
async def invoke_in_task(function: Callable[[], object]) -> None:
    """The :data:`Invoker` of the trio API."""
    if inspect.isawaitable(result := function()):
        await result


class Callbacks:
    """The callbacks of one Cluster. They survive a restart."""

    def __init__(self, listeners: Listeners, jobs: JobHost) -> None:
        self._listeners = listeners
        self._jobs = jobs
        self._all: dict[_Callback, None] = {}
        # A binding is added here only after ``bind`` has populated its object.
        self._bindings: dict[Binding, None] = {}
        self._log = get_logger("subscriptions")

    def __len__(self) -> int:
        return len(self._all)

    def decorator(
        self, key: str, invoke: Invoker, current_run: Callable[[], object]
    ) -> Callable[[CallbackFunction], CallbackFunction]:
        """Implement :meth:`Cluster.on_change`. ``current_run`` identifies the cluster's run, or returns None."""
        if not isinstance(key, str):
            given = "a function" if callable(key) else f"{key!r:.100}"
            raise ConfigurationError(
                f'on_change takes a key or a prefix, as in @cluster.on_change("settings/log_level"), not {given}'
            )

        def register(function: CallbackFunction) -> CallbackFunction:
            callback = _Callback(
                str.__str__(key), function, invoke, current_run(), self._bindings, self._jobs, self._log
            )
            same_key = [each for each in self._all.copy() if each.key == callback.key]
            if not any(each.function == function for each in same_key):
                for earlier in filter(callback.replaces, same_key):
                    self._all.pop(earlier, None)
                    self._listeners.discard(earlier.listen)
                self._all[callback] = None
                self._listeners.add(callback.listen)
            return function

        return register

    def add_binding(self, binding: Binding) -> None:
        """Make the callbacks under the binding's prefix follow its object. Thread-safe."""
        self._bindings[binding] = None
        for callback in self._all.copy():
            self._listeners.call_soon(callback.update_target)

    def problems(self) -> list[str]:
        """Return a message for each callback that can never be called. Thread-safe."""
        return [problem for callback in self._all.copy() if (problem := callback.problem)]


class _Callback:
    """One registration of a function."""

    def __init__(
        self,
        key: str,
        function: Callable[..., object],
        invoke: Invoker,
        run: object,
        bindings: Collection[Binding],
        jobs: JobHost,
        log: Logger,
    ) -> None:
        self._bindings, self._jobs, self._log = bindings, jobs, log
        self.key = key
        self.function = function
        self._takes_change = _takes_change(function)
        self._invoke = invoke
        self._run = run
        inner: Any = function if inspect.ismethod(function) else inspect.unwrap(function)
        self._name = str(getattr(inner, "__qualname__", type(inner).__qualname__))
        # Where the function is defined, and which import of that file defined it. Reloading replaces ``__spec__``.
        self._definition = (inner.__code__.co_filename, self._name) if inspect.isfunction(inner) else None
        self._module_spec = getattr(inner, "__globals__", {}).get("__spec__")
        self.problem: str | None = None
        # The unbound keys that exist, as far as the function knows.
        self._reported: set[str] = set()
        self._changes: EffectiveChanges | None = None
        self._target: Target | None = None

    def replaces(self, earlier: _Callback) -> bool:
        """Return whether this repeats an earlier registration, because its module or a lifespan is running again."""
        return (
            self._definition is not None
            and self._definition == earlier._definition
            and (self._module_spec is not earlier._module_spec or earlier._run not in (None, self._run))
        )

    async def listen(self, store: Store, is_ready: trio.Event) -> None:
        """Call the function for the current values, and then for each change, until cancelled."""
        changes = self._changes = EffectiveChanges(store, self._reported)
        self._target = None
        try:
            self._follow(changes)
            while True:
                if changes.queue:
                    await trio.lowlevel.checkpoint()
                    await self._deliver(changes)
                    continue
                if changes.has_initial_state:
                    is_ready.set()
                await changes.wait()
        finally:
            self._changes = None
            changes.close()

    def update_target(self) -> None:
        """Resolve the key again, because there is a new binding. Call this in the peer's thread."""
        if self._changes is not None:
            with contextlib.suppress(ClusterClosedError):
                self._follow(self._changes)

    def _follow(self, changes: EffectiveChanges) -> None:
        target = Target(self.key, list(self._bindings))
        if self._target is None or target.bindings != self._target.bindings:
            self._target, self.problem = target, target.problem()
            if self.problem:
                self._log.error("a callback will never be called", callback=self._name, reason=self.problem)
            changes.follow(target)

    async def _deliver(self, changes: EffectiveChanges) -> None:
        """Make the next call. A function without an argument gets a single call for everything that is queued."""
        batch = [changes.queue.popleft() for _ in range(1 if self._takes_change else len(changes.queue))]
        self._reported.update(change.key for change in batch if change.entry is not None)
        if self._takes_change:
            await self._call(partial(self.function, batch[0]), batch[0])
        elif any(change.last for change in batch):
            await self._call(self.function, batch[-1])
        for change in batch:  # a deletion whose call is cancelled is reported again after a restart
            (self._reported.add if change.entry is not None else self._reported.discard)(change.key)

    async def _call(self, function: Callable[[], object], change: Change) -> None:
        is_active = True
        try:
            # Like a job, the function shares the running cluster, and so never waits for its startup or shutdown.
            with self._jobs.calling(lambda: is_active):
                await self._invoke(lambda: function() if is_active else None)
        except Exception as exc:
            self._log_failure(exc, change)
        except BaseException as exc:
            if isinstance(exc, BaseExceptionGroup):  # a task of the function failed while it was being cancelled
                cancelled, failed = exc.split(trio.Cancelled)
                if cancelled is not None and isinstance(failed, Exception):
                    self._log_failure(failed, change)
                    raise cancelled from None
            if not is_cancellation(exc):
                log_exit(exc)
            raise
        finally:
            is_active = False

    def _log_failure(self, error: Exception, change: Change) -> None:
        log = self._log.bind(key=change.key, revision=change.revision)
        text = "".join(traceback.format_exception(error))
        if (redacted := self._jobs.redact(text)) == text:
            log.exception("a subscription's callback failed", exc_info=error, callback=self._name)
        else:
            log.error("a subscription's callback failed", callback=self._name, reason=redacted)


def _takes_change(function: object) -> bool:
    """Return whether to pass a Change to the function. Raise ConfigurationError if it cannot be used as a callback."""
    if not callable(function):
        raise ConfigurationError(f"on_change must decorate a function, not an object of type {type(function).__name__}")
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(f"{name} cannot be a callback, because calling a generator does not run its body")
    try:
        signature = inspect.signature(function)
    except ValueError:  # some C functions, such as ``cache_clear``, have no signature
        return False
    # Other optional parameters keep their defaults, as in ``lambda pool=pool: ...``.
    first = list(signature.parameters.values())[:1]
    wants_change = any(each.name == "change" or each.kind is each.VAR_POSITIONAL for each in first)
    for count in (1, 0) if wants_change else (0, 1):
        with contextlib.suppress(TypeError):
            signature.bind(*range(count))
            return bool(count)
    raise ConfigurationError(
        f"a callback must take no arguments or a single Change, but {name} takes ({', '.join(signature.parameters)})"
    )
