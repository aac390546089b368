"""The functions registered with ``Cluster.on_change``."""

import contextlib
import inspect
import math
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from replikv.cluster.callback_failures import Failures
from replikv.cluster.effective_changes import EffectiveChanges, Target
from replikv.cluster.listeners import Listeners
from replikv.errors import ClusterClosedError, ConfigurationError
from replikv.introspection.annotations import signature_of
from replikv.jobs.host import JobHost
from replikv.live_settings.binding import Binding
from replikv.process.exception_groups import is_cancellation, sole_error
from replikv.process.logs import Logger, get_logger
from replikv.store.change import Change
from replikv.store.store import Store
from replikv.store.watches.subscriptions import CallTimer, log_exit, name_of

if TYPE_CHECKING:
    from replikv.cluster.lifecycle import Lifecycle

__all__ = ["CallbackFunction", "Callbacks", "Invoker", "invoke_in_task"]

ERROR_CHARACTERS_MAX: Final = 300


type CallbackFunction = Callable[[], object] | Callable[[Change], object]

type Invoker = Callable[[Callable[[], object]], Awaitable[None]]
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
        self._log = get_logger("subscriptions", redact=jobs.redact)

    def __len__(self) -> int:
        return len(self._all)

    def decorator[F: CallbackFunction](
        self, key: str, retries: int, invoke: Invoker, lifecycle: Lifecycle
    ) -> Callable[[F], F]:
        """Implement :meth:`Cluster.on_change`."""
        if not isinstance(key, str):
            given = "a function" if callable(key) else f"{key!r:.100}"
            raise ConfigurationError(
                f'on_change takes a key or a prefix, as in @cluster.on_change("settings/log_level"), not {given}'
            )
        if type(retries) is not int or retries < 0:
            raise ConfigurationError(f"retries must be an int of at least 0, not {retries!r:.100}")

        def register(function: F) -> F:
            callback = _Callback(
                str.__str__(key), function, retries, invoke, lifecycle, self._bindings, self._jobs, self._log
            )
            same_key = [each for each in self._all.copy() if each.key == callback.key]
            if same := next((each for each in same_key if each.function == function), None):
                same.retries = retries
            else:
                for earlier in filter(callback.replaces, same_key):
                    self._all.pop(earlier, None)
                    self._listeners.discard(earlier.listen)
                self._all[callback] = None
                self._listeners.add(callback.listen, callback.name)
            return function

        return register

    def add_binding(self, binding: Binding) -> None:
        """Make the callbacks under the binding's prefix follow its object. Thread-safe."""
        self._bindings[binding] = None
        for callback in self._all.copy():
            if callback.key.startswith(binding.prefix) or binding.prefix.startswith(callback.key):
                self._listeners.call_soon(partial(callback.add_binding, binding))

    def problems(self) -> list[str]:
        """Return a message for each callback that can never be called. Thread-safe."""
        return [problem for callback in self._all.copy() if (problem := callback.problem)]

    def unmatched(self) -> list[str]:
        """Return what :meth:`problems` will say once the cluster is running."""
        targets = (Target(callback.key, list(self._bindings)) for callback in self._all.copy())
        return [problem for target in targets if (problem := target.problem())]

    def notices(self) -> list[str]:
        """Return a message for each callback that has hung, or has failed to apply a current value. Thread-safe."""
        return [notice for each in self._all.copy() for notice in each.notices() if notice] + self._listeners.notices()


class _Callback:
    """One registration of a function."""

    def __init__(
        self,
        key: str,
        function: Callable[..., object],
        retries: int,
        invoke: Invoker,
        lifecycle: Lifecycle,
        bindings: Collection[Binding],
        jobs: JobHost,
        log: Logger,
    ) -> None:
        self._bindings, self._jobs, self._log = bindings, jobs, log
        self.key = key
        self.function = function
        self.retries = retries
        self.failures = Failures()
        self._takes_change = _takes_change(function)
        self._invoke = invoke
        self._lifecycle, self._run = lifecycle, lifecycle.current_run()
        inner: Any = function if inspect.ismethod(function) else inspect.unwrap(function)
        self.name = name_of(inner)
        # Where the function is defined, and which import of that file defined it. Reloading replaces ``__spec__``.
        self._definition = (inner.__code__.co_filename, self.name) if inspect.isfunction(inner) else None
        self._module_spec = getattr(inner, "__globals__", {}).get("__spec__")
        self.problem: str | None = None
        # The unbound keys that exist, as far as the function knows.
        self._reported: set[str] = set()
        self._changes: EffectiveChanges | None = None
        self._target: Target | None = None
        self._timer: CallTimer | None = None
        self._was_interrupted = False

    def notices(self) -> tuple[str | None, str | None]:
        """Describe the failed calls and the call that has hung, if any. Thread-safe."""
        hung = None if (timer := self._timer) is None else timer.notice(f"the on_change callback {self.name}")
        return self.failures.notice(self.name), hung

    def replaces(self, earlier: _Callback) -> bool:
        """Return whether this repeats an earlier registration, because its module or a lifespan is running again."""
        return (
            self._definition is not None
            and self._definition == earlier._definition
            and (self._module_spec is not earlier._module_spec or earlier._run not in (None, self._run))
        )

    async def listen(self, store: Store, is_ready: trio.Event) -> None:
        """Call the function for the current values, and then for each change, until cancelled."""
        if not self._lifecycle.runner.runs_callbacks:
            return
        # The initial calls take the place of the previous run's retries.
        self._reported.update(self.failures.pending_deletions())
        self.failures = Failures()
        changes = self._changes = EffectiveChanges(store, self._reported)
        self._target = None
        is_between_revisions = True
        try:
            self._follow(changes)
            while True:  # revisions and retries take turns, so that neither can starve the other
                if changes.queue:
                    await trio.lowlevel.checkpoint()
                    is_between_revisions = await self._deliver(changes)
                else:
                    if changes.has_initial_state:
                        is_ready.set()
                    with trio.move_on_at(self._retry_at if is_between_revisions else math.inf):
                        await changes.wait()
                if is_between_revisions and self._retry_at <= trio.current_time():
                    await self._retry(changes)
        finally:
            self._changes = None
            changes.close()

    def add_binding(self, binding: Binding) -> None:
        """Take a new binding into account. Call this in the peer's thread."""
        if self._changes is None or self._target is None or binding in self._target.fields:
            return
        if self._target.contains(binding) and not self.problem:
            self._changes.add(binding)
            self.failures.retain(self._is_followed)
        else:
            with contextlib.suppress(ClusterClosedError):
                self._follow(self._changes)

    def _follow(self, changes: EffectiveChanges) -> None:
        target = Target(self.key, list(self._bindings))
        if self._target is None or target.bindings != self._target.bindings:
            self._target, self.problem = target, target.problem()
            if self.problem:
                self._log.error("a callback will never be called", callback=self.name, reason=self.problem)
            changes.follow(target)
            self.failures.retain(self._is_followed)

    def _is_followed(self, key: str) -> bool:
        """Return whether a later call can supersede a failure. A new binding hides the keys that are not its fields."""
        assert self._target is not None
        return not self._takes_change or self._target.covers_unbound(key) or key in self._target.field_keys

    @property
    def _retry_at(self) -> float:
        return math.inf if self._lifecycle.is_shutting_down else self.failures.retry_at

    async def _retry(self, changes: EffectiveChanges) -> None:
        """Make the retry that is due, unless a queued change is about to supersede it."""
        change, attempt = self.failures.next_retry()
        if not any(each.key == change.key or not self._takes_change for each in changes.queue):
            await self._attempt(change, attempt)

    async def _deliver(self, changes: EffectiveChanges) -> bool:
        """Make the next call, and return whether it completes a revision.

        A function without an argument gets a single call for everything that is queued.
        """
        batch = [changes.queue.popleft() for _ in range(1 if self._takes_change else len(changes.queue))]
        self._reported.update(change.key for change in batch if change.entry is not None)
        if self._takes_change or any(change.last for change in batch):
            await self._attempt(batch[-1], 1)
        for change in batch:  # a deletion whose call is cancelled is reported again after a restart
            (self._reported.add if change.entry is not None else self._reported.discard)(change.key)
        return batch[-1].last

    async def _attempt(self, change: Change, attempt: int) -> None:
        """Call the function and record the outcome. A function without an argument applies all of its keys at once."""
        key = change.key if self._takes_change else self.key
        error = await self._call(partial(self.function, change) if self._takes_change else self.function, change)
        if error is not None and self._is_followed(key):
            self.failures.add(key, change, error, attempt, self.retries)
        else:
            self.failures.discard(key)

    async def _call(self, function: Callable[[], object], change: Change) -> str | None:
        """Call the function, and return a description of its exception if it fails."""
        is_active = True
        timer = self._timer = CallTimer()
        if self._was_interrupted:  # a thread may still be in the previous run's call, which this one waits for
            timer.started_at = timer.now()

        def start() -> object:
            timer.started_at, self._was_interrupted = timer.now(), False
            if not inspect.isawaitable(result := function()):
                timer.started_at = math.inf  # another callback may block the loop before it reports the result
            return result

        try:
            # Like a job, the function shares the running cluster, and so never waits for its startup or shutdown.
            with self._jobs.calling(lambda: is_active):
                await self._invoke(lambda: start() if is_active else None)
        except Exception as exc:
            self._log_failure(exc, change)
            return self._describe(exc)
        except BaseException as exc:
            self._was_interrupted = True
            if isinstance(exc, BaseExceptionGroup):  # a task of the function failed while it was being cancelled
                cancelled, failed = exc.split(trio.Cancelled)
                if cancelled is not None and isinstance(failed, Exception):
                    self._log_failure(failed, change)
                    raise cancelled from None
            if not is_cancellation(exc):
                log_exit(exc, self._jobs.redact)
            raise
        finally:
            is_active, self._timer = False, None
        return None

    def _describe(self, error: Exception) -> str:
        cause = sole_error(error) if isinstance(error, ExceptionGroup) else error
        return " ".join(self._jobs.redact(cause)[:ERROR_CHARACTERS_MAX].split())

    def _log_failure(self, error: Exception, change: Change) -> None:
        log = self._log.bind(key=change.key, revision=change.revision)
        log.exception("a subscription's callback failed", exc_info=error, callback=self.name)


def _takes_change(function: object) -> bool:
    """Return whether to pass a Change to the function. Raise ConfigurationError if it cannot be used as a callback."""
    if not callable(function):
        raise ConfigurationError(f"on_change must decorate a function, not an object of type {type(function).__name__}")
    name = name_of(function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(f"{name} cannot be a callback, because calling a generator does not run its body")
    try:
        signature = signature_of(function)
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
