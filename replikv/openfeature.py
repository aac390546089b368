"""An OpenFeature provider that reads feature flags from the map. It requires the ``openfeature`` extra."""
# ruff: noqa: ARG002 - the SDK names the arguments

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, Any

import trio

import replikv
from replikv import ClusterClosedError, CompactedError, ConfigurationError, LaggedError
from replikv.process import uwsgi
from replikv.process.logs import get_logger

try:
    from openfeature.evaluation_context import EvaluationContext
    from openfeature.event import ProviderEventDetails
    from openfeature.exception import ErrorCode
    from openfeature.flag_evaluation import FlagResolutionDetails, Reason
    from openfeature.provider import AbstractProvider, Metadata
except ModuleNotFoundError as exc:
    raise ModuleNotFoundError(
        "the provider needs the package openfeature-sdk: pip install 'replikv[openfeature]'", name=exc.name
    ) from exc

if TYPE_CHECKING:
    from replikv import aio, blocking

__all__ = ["ReplikvProvider"]


class ReplikvProvider(AbstractProvider):
    """An OpenFeature provider that reads each flag from a key, such as ``flags/dark-mode`` for ``dark-mode``.

    Install it with ``api.set_provider(ReplikvProvider(cluster))``. Each evaluation reads this process's replica, and
    works from any thread. The evaluation context is ignored.

    Args:
        cluster: a cluster from the trio, asyncio or threads API. It does not have to be running yet.
        prefix: the key prefix for all flags.
    """

    def __init__(self, cluster: replikv.Cluster | aio.Cluster | blocking.Cluster, prefix: str = "flags/") -> None:
        super().__init__()
        trio_cluster = getattr(cluster, "_wrapped", cluster)
        if not isinstance(trio_cluster, replikv.Cluster):
            raise ConfigurationError(f"ReplikvProvider needs a Cluster, not {cluster!r:.100}")
        self._cluster = cluster
        self._prefix = prefix
        self._log = get_logger("openfeature")
        trio_cluster.accompany(f"provider {id(self)}", lambda: self._emit_changes(trio_cluster.store.scoped(prefix)))

    def get_metadata(self) -> Metadata:
        """Return the provider's metadata, which contains its name."""
        return Metadata("replikv")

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
        key = self._prefix + flag
        try:
            value = self._cluster.store[key]
        except KeyError:
            return _failed(default, ErrorCode.FLAG_NOT_FOUND, f"there is no key {key}")
        except ClusterClosedError as exc:
            return _failed(default, ErrorCode.PROVIDER_NOT_READY, str(exc))
        with contextlib.suppress(ValueError, OverflowError, RecursionError):
            if type(value) is str and str not in kinds:  # etcdctl and .env files store all values as text
                value = json.loads(value)
            if type(value) is int and float in kinds:
                value = float(value)
        if type(value) not in kinds:
            return _failed(default, ErrorCode.TYPE_MISMATCH, f"{key} is not of type {kinds[0].__name__}")
        return FlagResolutionDetails(value, reason=Reason.STATIC)

    async def _emit_changes(self, flags: replikv.Store) -> None:
        """Emit an event for each revision. If changes may have been missed, emit an event that lists all flags."""
        known: set[str] = set()
        while True:
            with contextlib.suppress(LaggedError, CompactedError):
                async with flags.watch(previous=False) as changes:
                    previously_known, known = known, set(flags)
                    await self._emit(previously_known | known)
                    changed = set()
                    async for change in changes:
                        changed.add(change.key)
                        (known.add if change.kind == "put" else known.discard)(change.key)
                        if change.last:
                            await self._emit(changed)
                            changed = set()

    async def _emit(self, flags: set[str]) -> None:
        if not flags:
            return

        def emit() -> None:
            with uwsgi.stop_signals_unblocked():
                self.emit_provider_configuration_changed(ProviderEventDetails(flags_changed=sorted(flags)))

        try:  # use a thread, because the SDK may call the application's handlers synchronously
            await trio.to_thread.run_sync(emit, abandon_on_cancel=True)
        except Exception as exc:
            self._log.exception("a subscription's callback failed", exc_info=exc)


def _failed(default: Any, code: ErrorCode, message: str) -> FlagResolutionDetails[Any]:
    return FlagResolutionDetails(default, error_code=code, error_message=message, reason=Reason.ERROR)
