"""The control socket's loopback fallback. It is implemented in the storage layer, which also connects to it."""

from replikv.storage.socket_files import (
    CHALLENGE_BYTES,
    FIELD_BYTES,
    HOST,
    LoopbackAddress,
    random_field,
    retry_while_in_use,
)

__all__ = ["CHALLENGE_BYTES", "FIELD_BYTES", "HOST", "LoopbackAddress", "random_field", "retry_while_in_use"]
