"""An OpenFeature provider that reads feature flags from the map. It requires the ``openfeature`` extra."""
# ruff: noqa: ARG002 - the SDK names the arguments

import contextlib
import json
import os
import threading
import weakref
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import trio

import replikv
from replikv import ClusterClosedError, CompactedError, ConfigurationError, ReplikvError
from replikv.cluster.lowlevel import lifecycle_of, unwrapped
from replikv.process.logs import get_logger
from replikv.process.servers import uwsgi
from replikv.process.threads import run_in_thread
from replikv.store.lowlevel.runs import pinned

try:
    from openfeature.evaluation_context import EvaluationContext
    from openfeature.event import ProviderEvent, ProviderEventDetails
    from openfeature.exception import ErrorCode, ProviderNotReadyError
    from openfeature.flag_evaluation import FlagResolutionDetails, Reason
    from openfeature.provider import AbstractProvider, FeatureProvider, Metadata
except ModuleNotFoundError as exc:
    raise ModuleNotFoundError(
        "the provider needs the package openfeature-sdk: pip install 'replikv[openfeature]'", name=exc.name
    ) from exc

if TYPE_CHECKING:
    from replikv import aio, blocking

__all__ = ["ReplikvProvider"]

HANDLERS_WAIT_S: Final = 1.0
"""How long a shutdown or a fork waits for the SDK to process a change of status."""


class ReplikvProvider(AbstractProvider):
    """An OpenFeature provider that reads each flag from a key, such as ``flags/dark-mode`` for ``dark-mode``.

    Install it with ``api.set_provider(ReplikvProvider(cluster))``. Each evaluation reads this process's replica, and
    works from any thread. If you ask for a type other than a string, stored text is parsed as JSON. The evaluation
    context is ignored.

    If the key is missing and this process has bound it as a live setting, the flag has the field's value, unless that
    is None or a secret. For any other missing key, for a value of the wrong type, or if the cluster is not running, you
    get your default value with an error code.

    You can set the provider at import time, because it neither starts the cluster nor waits for it. Its status is READY
    while the cluster is running in this process, even without a quorum. A cluster that starts on first use also counts
    as READY, unless it fails to start. At all other times, including after a fork that leaves the cluster behind, the
    status is ERROR with the code ``PROVIDER_NOT_READY``. Each change of status emits ``PROVIDER_READY`` or
    ``PROVIDER_ERROR``, and the provider recovers when the cluster starts again.

    ``set_provider_and_wait`` also returns immediately, and does not raise if the cluster is not running. The status is
    then ERROR, but the SDK still sends its own ``PROVIDER_READY`` event to existing handlers. If you have such
    handlers, use ``set_provider``.

    Each revision that changes flags emits ``PROVIDER_CONFIGURATION_CHANGED`` with their names. At startup, and whenever
    changes may have been missed, a single event names all flags.

    When the provider is replaced or ``api.shutdown()`` is called, it closes its watch and leaves the cluster running.
    You can set the same provider again later.

    Args:
        cluster: a cluster from the trio, asyncio or threads API. It does not have to be running yet.
        prefix: the key prefix for all flags.
    """

    def __init__(self, cluster: "replikv.Cluster | aio.Cluster | blocking.Cluster", prefix: str = "flags/") -> None:  # noqa: UP037
        super().__init__()
        trio_cluster = unwrapped(cluster)
        if not isinstance(trio_cluster, replikv.Cluster):
            raise ConfigurationError(f"ReplikvProvider needs a Cluster, not {cluster!r:.100}")
        self._cluster = cluster
        self._trio_cluster = trio_cluster
        self._lifecycle = lifecycle_of(trio_cluster)
        self._prefix = prefix
        self._log = get_logger("openfeature", redact=trio_cluster.job_host.redact)
        # The task that emits events. It is set between ``initialize`` and ``shutdown``.
        self._listener: Callable[[replikv.Store, trio.Event], Awaitable[None]] | None = None
        # Whether the SDK considers this provider ready.
        self._is_reported_ready = False
        # Whether the cluster failed to start on first use.
        self._failed_to_start = False
        # The map of a run that is stopping, which may still be readable for a moment.
        self._closing_store: replikv.Store | None = None
        # The thread that is installing the provider.
        self._installing_thread: threading.Thread | None = None
        self._is_detached = False
        # The thread in which the SDK is about to record the outcome of ``initialize``, and whether that is READY.
        self._outcome: tuple[threading.Thread, bool] | None = None

    # -- life cycle ----------------------------------------------------------------------------------------------------

    def attach(self, on_emit: Callable[[FeatureProvider, ProviderEvent, ProviderEventDetails], None]) -> None:
        """Connect the provider to the SDK, which calls this from ``set_provider``."""
        super().attach(on_emit)
        self._installing_thread, self._is_detached = threading.current_thread(), False

    def detach(self) -> None:
        """Disconnect the provider from the SDK, which calls this after :meth:`shutdown`."""
        self._is_detached = True
        self.shutdown()
        super().detach()

    def initialize(self, evaluation_context: EvaluationContext) -> None:
        """Start following the cluster. The SDK calls this. It neither starts the cluster nor waits for it."""
        self.shutdown()

        async def listener(store: replikv.Store, is_ready: trio.Event) -> None:
            try:
                await self._listen(store, is_ready)
            finally:
                if self._listener is listener:  # the cluster is stopping, rather than the provider
                    self._closing_store = store
                    with trio.move_on_after(HANDLERS_WAIT_S, shield=True):
                        await self._in_thread(self._report_status)

        self._listener = listener
        _active.add(self)
        self._lifecycle.registrations.listeners.add(listener)
        if self._is_detached:  # the SDK initializes providers in a thread, which its shutdown may overtake
            self.shutdown()
            return
        problem, thread = self._problem(), threading.current_thread()
        # The SDK turns an exception into the ERROR status, but set_provider_and_wait would also raise it.
        would_propagate = thread is self._installing_thread
        self._outcome = thread, problem is None or would_propagate
        if problem is not None and not would_propagate:
            raise ProviderNotReadyError(problem)

    def shutdown(self) -> None:
        """Stop following the cluster, which keeps running. The SDK calls this when the provider is replaced."""
        listener, self._listener, self._outcome = self._listener, None, None
        _active.discard(self)
        if listener is not None:
            self._lifecycle.registrations.listeners.discard(listener)

    def get_metadata(self) -> Metadata:
        """Return the provider's metadata, which contains its name."""
        # After ``initialize``, the SDK overwrites the status, even if the cluster has started or stopped in the
        # meantime. It then asks for the metadata, which is the only chance to correct that.
        if (outcome := self._outcome) is not None and outcome[0] is threading.current_thread():
            self._outcome, self._is_reported_ready = None, outcome[1]
            self._report_status()
        return Metadata("replikv")

    def _problem(self) -> str | None:
        """Return the reason why evaluations fail, or None if they work. Thread-safe."""
        if self._lifecycle.starts_on_first_use and not self._failed_to_start:
            return None
        try:
            _ = self._prefix in pinned(self._trio_cluster.store)
        except ClusterClosedError as exc:
            return str(exc)
        return "the cluster has stopped" if self._lifecycle.runner.store is self._closing_store else None

    def _report_status(self) -> None:
        """Emit an event if the SDK's status is out of date. Thread-safe."""
        is_ready = self._is_reported_ready
        # Threads may emit out of order, so each one checks its own event afterwards. A lock would not survive a fork.
        while self._listener is not None and is_ready != ((problem := self._problem()) is None):
            self._is_reported_ready = is_ready = problem is None
            if is_ready:
                self._emit(ProviderEvent.PROVIDER_READY)
            else:
                self._emit(ProviderEvent.PROVIDER_ERROR, message=problem, error_code=ErrorCode.PROVIDER_NOT_READY)
            self._is_reported_ready = is_ready

    def _after_fork_in_child(self) -> None:
        """Report that the cluster was left behind in the parent, unless the child restarts it."""
        if self._is_reported_ready and not self._lifecycle.has_heirs:
            # Use a thread, because the SDK's locks may have been held at the time of the fork.
            thread = threading.Thread(target=self._report_status, name="replikv openfeature", daemon=True)
            thread.start()
            thread.join(HANDLERS_WAIT_S)

    # -- evaluation ----------------------------------------------------------------------------------------------------

    def resolve_boolean_details(
        self, flag_key: str, default_value: bool, evaluation_context: EvaluationContext | None = None
    ) -> FlagResolutionDetails[bool]:
        """Resolve a boolean flag."""
        return self._resolve(flag_key, default_value, bool)

    def resolve_string_details(
        self, flag_key: str, default_value: str, evaluation_context: EvaluationContext | None = None
    ) -> FlagResolutionDetails[str]:
        """Resolve a string flag."""
        return self._resolve(flag_key, default_value, str)

    def resolve_integer_details(
        self, flag_key: str, default_value: int, evaluation_context: EvaluationContext | None = None
    ) -> FlagResolutionDetails[int]:
        """Resolve an integer flag."""
        return self._resolve(flag_key, default_value, int)

    def resolve_float_details(
        self, flag_key: str, default_value: float, evaluation_context: EvaluationContext | None = None
    ) -> FlagResolutionDetails[float]:
        """Resolve a float flag. Integers are converted to floats."""
        return self._resolve(flag_key, default_value, float)

    def resolve_object_details(
        self, flag_key: str, default_value: Any, evaluation_context: EvaluationContext | None = None
    ) -> FlagResolutionDetails[Any]:
        """Resolve a flag whose value is a dict or a list."""
        return self._resolve(flag_key, default_value, dict, list)

    def _resolve(self, flag: str, default: Any, *kinds: type) -> FlagResolutionDetails[Any]:
        key, reason = self._prefix + flag, Reason.STATIC
        try:
            value = self._cluster.store[key]
        except KeyError:
            if (value := self._lifecycle.registrations.bindings.plain_value(key)) is None:
                return _failed(default, ErrorCode.FLAG_NOT_FOUND, f"there is no key {key}")
            reason = Reason.DEFAULT
        except (ReplikvError, OSError) as exc:
            self._failed_to_start = True
            self._report_status()
            return _failed(default, ErrorCode.PROVIDER_NOT_READY, str(exc))
        with contextlib.suppress(ValueError, OverflowError, RecursionError):
            if type(value) is str and str not in kinds:  # etcdctl and .env files store all values as text
                value = json.loads(value)
            if type(value) is int and float in kinds:
                value = float(value)
        if type(value) not in kinds:
            return _failed(default, ErrorCode.TYPE_MISMATCH, f"{key} is not of type {kinds[0].__name__}")
        return FlagResolutionDetails(value, reason=reason)

    # -- events --------------------------------------------------------------------------------------------------------

    async def _listen(self, store: replikv.Store, is_ready: trio.Event) -> None:
        """Emit an event for each revision. If changes may have been missed, emit an event that lists all flags."""
        self._failed_to_start, self._closing_store = False, None
        flags, known = store.scoped(self._prefix), set[str]()
        while True:
            with contextlib.suppress(CompactedError):
                async with flags.watch(previous=False) as changes:
                    previously_known, known = known, set(flags)
                    await self._in_thread(self._report_status)
                    is_ready.set()
                    await self._emit_changed(previously_known | known)
                    changed = set()
                    async for change in changes:
                        changed.add(change.key)
                        (known.add if change.kind == "put" else known.discard)(change.key)
                        if change.last:
                            await self._emit_changed(changed)
                            changed = set()

    async def _emit_changed(self, flags: set[str]) -> None:
        if flags:
            event = ProviderEvent.PROVIDER_CONFIGURATION_CHANGED
            await self._in_thread(lambda: self._emit(event, flags_changed=sorted(flags)))

    async def _in_thread(self, function: Callable[[], None]) -> None:
        """Call a function that emits events in a thread, because the SDK may call the handlers synchronously."""
        is_active = True
        try:
            # A handler that evaluates a flag must share the running cluster instead of starting it on first use.
            with self._lifecycle.jobs.calling(lambda: is_active):
                await run_in_thread(function, abandon_on_cancel=True)
        finally:
            is_active = False

    def _emit(self, event: ProviderEvent, **details: Any) -> None:
        try:
            with uwsgi.stop_signals_unblocked():
                self.emit(event, ProviderEventDetails(**details))
        except Exception as exc:
            if threading.main_thread().is_alive():  # at exit, the SDK's thread pool refuses to run handlers
                self._log.exception("a subscription's callback failed", exc_info=exc)


_active: Final[weakref.WeakSet[ReplikvProvider]] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for provider in list(_active):
        provider._after_fork_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


def _failed(default: Any, code: ErrorCode, message: str) -> FlagResolutionDetails[Any]:
    return FlagResolutionDetails(default, error_code=code, error_message=message, reason=Reason.ERROR)
