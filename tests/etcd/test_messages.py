"""Protocol Buffers encoding of etcd's messages."""

import pytest
from google.protobuf import descriptor_pool

from replikv.etcd.rpc import (
    Compare,
    KeyValue,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    WatchCreateRequest,
)

MESSAGES = [
    (RangeRequest(), b""),
    (RangeRequest(key=b"a", limit=300, keys_only=True), b"\x0a\x01a\x18\xac\x02\x40\x01"),
    (Compare(version=-1), b"\x20" + b"\xff" * 9 + b"\x01"),
    (ResponseHeader(member_id=2**64 - 1), b"\x10" + b"\xff" * 9 + b"\x01"),
    (Compare(range_end=b"b"), b"\x82\x04\x01b"),
    (WatchCreateRequest(filters=(0, 1)), b"\x2a\x02\x00\x01"),
    (RequestOp(request_range=RangeRequest()), b"\x0a\x00"),
    (RangeResponse(kvs=(KeyValue(key=b"a"), KeyValue())), b"\x12\x03\x0a\x01a\x12\x00"),
]


@pytest.mark.parametrize(("message", "data"), MESSAGES)
def test_messages_round_trip_through_the_standard_protobuf_encoding(message, data):
    assert data == message.SerializeToString()
    assert message == type(message).FromString(data)


def test_messages_are_not_registered_in_the_default_descriptor_pool():
    """Python etcd clients register the same message names in that process-wide pool."""
    assert descriptor_pool.Default() is not KeyValue.DESCRIPTOR.file.pool
    with pytest.raises(KeyError):
        descriptor_pool.Default().FindMessageTypeByName(KeyValue.DESCRIPTOR.full_name)


def test_the_last_member_of_a_oneof_wins():
    """The operation whose permissions are checked is therefore the one that runs."""
    first, last = RequestOp(request_range=RangeRequest(key=b"a")), RequestOp(request_put=PutRequest(key=b"b"))
    assert last == RequestOp.FromString(first.SerializeToString() + last.SerializeToString())
