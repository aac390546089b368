"""The base classes of the errors, which ``docs/api.md`` does not show."""

import pytest

import replikv
from replikv import errors

BUILTINS: dict[str, tuple[type[BaseException], ...]] = {
    "ConfigurationError": (ValueError,),
    "EncodingError": (TypeError, ValueError),
    "ValueTooLargeError": (TypeError, ValueError),
    "CompactedError": (LookupError,),
    "ClusterClosedError": (RuntimeError,),
    "WrongThreadError": (RuntimeError,),
    "UnavailableError": (TimeoutError,),
    "OutcomeUnknownError": (TimeoutError,),
    "StorageError": (OSError,),
    "CorruptionError": (OSError,),
    "DataDirInUseError": (OSError,),
    "InternalError": (AssertionError,),
}


@pytest.mark.parametrize("name", errors.__all__)
def test_errors_subclass_the_matching_builtins(name: str) -> None:
    """For example, ``except TimeoutError`` catches a timeout, and ReplikvError is the root of all."""
    error = getattr(replikv, name)
    assert issubclass(error, replikv.ReplikvError)
    assert [] == [builtin for builtin in BUILTINS.get(name, ()) if not issubclass(error, builtin)]
