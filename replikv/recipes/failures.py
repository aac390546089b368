"""Which exceptions a balancer counts against an endpoint.

No client library is imported here. If one of its errors has been raised, the application has imported it.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any, Final, get_origin

from replikv import ConfigurationError

__all__ = ["failure_test", "is_plain_function"]

GRPC_CLIENT_ERRORS: Final = frozenset(
    {"ABORTED", "ALREADY_EXISTS", "CANCELLED", "FAILED_PRECONDITION", "INVALID_ARGUMENT", "NOT_FOUND", "OUT_OF_RANGE"}
    | {"PERMISSION_DENIED", "UNAUTHENTICATED"}
)
"""The gRPC status codes that ``google.rpc.Code`` maps to an HTTP status below 500.

``RESOURCE_EXHAUSTED`` is left out, because gRPC itself answers with it when all of a server's handlers are stuck.
"""

CAUSES_MAX: Final = 10
"""How many exceptions of a ``raise ... from`` chain are examined. A chain can have a cycle."""


def is_plain_function(function: object) -> bool:
    """Return whether an object can be called for a result, and is not a class."""
    is_type = isinstance(function, type) or get_origin(function) is not None  # such as typing.Union
    return callable(function) and not is_type and not inspect.iscoroutinefunction(function)


def failure_test(failures: Any) -> Callable[[Exception], bool]:
    """Return a function that says whether an exception counts as a failure. With None, :func:`blames_server`."""
    if failures is None:
        failures = blames_server
    is_function = is_plain_function(failures)
    classes = () if is_function else failures if isinstance(failures, tuple) else (failures,)
    if not all(isinstance(each, type) and issubclass(each, Exception) for each in classes):
        raise ConfigurationError(
            f"failures must be a subclass of Exception, a tuple of them or a plain function, not {failures!r:.100}"
        )

    def counts(error: Exception) -> bool:
        if isinstance(error, classes):
            return True
        if isinstance(error, ExceptionGroup):
            return any(map(counts, error.exceptions))
        return is_function and bool(failures(error))

    return counts


def blames_server(error: Exception) -> bool:
    """Return False if the exception, or its explicit cause, is a response that blames the request."""
    cause: BaseException | None = error
    for _ in range(CAUSES_MAX):
        if cause is None:
            break
        if _blames_request(cause):
            return False
        cause = cause.__cause__
    return True


def _blames_request(error: Any) -> bool:
    if _is_a(error, "grpc", "RpcError"):
        code = getattr(error, "code", None)  # the base class has none
        return callable(code) and getattr(code(), "name", None) in GRPC_CLIENT_ERRORS
    status = _http_status(error)
    return isinstance(status, int) and 100 <= status < 500


def _http_status(error: Any) -> object:
    if (
        _is_a(error, "httpx", "HTTPStatusError")
        or _is_a(error, "httpx2", "HTTPStatusError")
        or _is_a(error, "requests", "HTTPError")
    ):
        return getattr(error.response, "status_code", None)
    if _is_a(error, "urllib.error", "HTTPError"):
        return error.code
    if _is_a(error, "aiohttp", "ClientResponseError"):
        # aiohttp makes up the status 400 for a response that it cannot parse.
        return None if _is_a(error.__cause__, "aiohttp.http", "HttpProcessingError") else error.status
    return None


def _is_a(error: object, module: str, name: str) -> bool:
    kind = getattr(sys.modules.get(module), name, None)
    return isinstance(kind, type) and isinstance(error, kind)
