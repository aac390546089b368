"""Only for the compatibility check: the tests of released versions import these names from this module."""

from replikv.storage.socket_files import (
    CHALLENGE_BYTES,
    FIELD_BYTES,
    HOST,
    LoopbackAddress,
    random_field,
    retry_while_in_use,
)

__all__ = ["CHALLENGE_BYTES", "FIELD_BYTES", "HOST", "LoopbackAddress", "random_field", "retry_while_in_use"]
