"""The supported messages of etcd's v3 API, from rpc.proto, kv.proto, v3lock.proto and v3election.proto.

Field names are etcd's, converted to Python style: ``peerURLs`` becomes ``peer_urls``, and ``TTL`` becomes ``ttl``. The
last line of this module replaces each declaration with a protobuf class.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated

from replikv.etcd.messages import EMPTY, UINT32, UNSIGNED, JsonName, Message, OneOf, build_messages

__all__ = [
    "AlarmAction",
    "AlarmMember",
    "AlarmRequest",
    "AlarmResponse",
    "AlarmType",
    "AuthStatusRequest",
    "AuthStatusResponse",
    "AuthenticateRequest",
    "AuthenticateResponse",
    "CampaignRequest",
    "CampaignResponse",
    "CompactionRequest",
    "CompactionResponse",
    "Compare",
    "CompareResult",
    "CompareTarget",
    "DefragmentRequest",
    "DefragmentResponse",
    "DeleteRangeRequest",
    "DeleteRangeResponse",
    "Event",
    "EventType",
    "FilterType",
    "HashKVRequest",
    "HashKVResponse",
    "HashRequest",
    "HashResponse",
    "HealthCheckRequest",
    "HealthCheckResponse",
    "KeyValue",
    "LeaderKey",
    "LeaderRequest",
    "LeaderResponse",
    "LeaseGrantRequest",
    "LeaseGrantResponse",
    "LeaseKeepAliveRequest",
    "LeaseKeepAliveResponse",
    "LeaseLeasesRequest",
    "LeaseLeasesResponse",
    "LeaseRevokeRequest",
    "LeaseRevokeResponse",
    "LeaseStatus",
    "LeaseTimeToLiveRequest",
    "LeaseTimeToLiveResponse",
    "LockRequest",
    "LockResponse",
    "Member",
    "MemberListRequest",
    "MemberListResponse",
    "ProclaimRequest",
    "ProclaimResponse",
    "PutRequest",
    "PutResponse",
    "RangeRequest",
    "RangeResponse",
    "RequestOp",
    "ResignRequest",
    "ResignResponse",
    "ResponseHeader",
    "ResponseOp",
    "SortOrder",
    "SortTarget",
    "StatusRequest",
    "StatusResponse",
    "TxnRequest",
    "TxnResponse",
    "UnlockRequest",
    "UnlockResponse",
    "Unread",
    "WatchCancelRequest",
    "WatchCreateRequest",
    "WatchProgressRequest",
    "WatchRequest",
    "WatchResponse",
]


class SortOrder(IntEnum):
    """Values of :attr:`RangeRequest.sort_order`."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """Values of :attr:`RangeRequest.sort_target`."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class CompareResult(IntEnum):
    """Values of :attr:`Compare.result`."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    """Values of :attr:`Compare.target`."""

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class EventType(IntEnum):
    """Values of :attr:`Event.type`."""

    PUT = 0
    DELETE = 1


class FilterType(IntEnum):
    """Values of :attr:`WatchCreateRequest.filters`."""

    NOPUT = 0
    NODELETE = 1


class AlarmAction(IntEnum):
    """Values of :attr:`AlarmRequest.action`."""

    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class AlarmType(IntEnum):
    """Values of :attr:`AlarmMember.alarm`."""

    NONE = 0
    NOSPACE = 1
    CORRUPT = 2


class Unread(Message):
    """A placeholder for the request of an unimplemented method, whose contents are ignored."""


class KeyValue(Message):
    """A key with its value."""

    key: Annotated[bytes, 1] = b""
    create_revision: Annotated[int, 2] = 0
    mod_revision: Annotated[int, 3] = 0
    version: Annotated[int, 4] = 0
    value: Annotated[bytes, 5] = b""
    lease: Annotated[int, 6] = 0


class Event(Message):
    """A change that a watch reports."""

    type: Annotated[int, 1, EventType] = 0
    kv: Annotated[KeyValue, 2] = EMPTY
    prev_kv: Annotated[KeyValue, 3] = EMPTY


class ResponseHeader(Message):
    """The header included in every response."""

    cluster_id: Annotated[int, 1, UNSIGNED] = 0
    member_id: Annotated[int, 2, UNSIGNED] = 0
    revision: Annotated[int, 3] = 0
    raft_term: Annotated[int, 4, UNSIGNED] = 0


# -- KV ----------------------------------------------------------------------------------------------------------------


class RangeRequest(Message):
    """The request message for ``Range``."""

    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    limit: Annotated[int, 3] = 0
    revision: Annotated[int, 4] = 0
    sort_order: Annotated[int, 5, SortOrder] = 0
    sort_target: Annotated[int, 6, SortTarget] = 0
    serializable: Annotated[bool, 7] = False
    keys_only: Annotated[bool, 8] = False
    count_only: Annotated[bool, 9] = False
    min_mod_revision: Annotated[int, 10] = 0
    max_mod_revision: Annotated[int, 11] = 0
    min_create_revision: Annotated[int, 12] = 0
    max_create_revision: Annotated[int, 13] = 0


class RangeResponse(Message):
    """The response message for ``Range``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    kvs: Annotated[Sequence[KeyValue], 2] = ()
    more: Annotated[bool, 3] = False
    count: Annotated[int, 4] = 0


class PutRequest(Message):
    """The request message for ``Put``."""

    key: Annotated[bytes, 1] = b""
    value: Annotated[bytes, 2] = b""
    lease: Annotated[int, 3] = 0
    prev_kv: Annotated[bool, 4] = False
    ignore_value: Annotated[bool, 5] = False
    ignore_lease: Annotated[bool, 6] = False


class PutResponse(Message):
    """The response message for ``Put``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    prev_kv: Annotated[KeyValue, 2] = EMPTY


class DeleteRangeRequest(Message):
    """The request message for ``DeleteRange``."""

    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    prev_kv: Annotated[bool, 3] = False


class DeleteRangeResponse(Message):
    """The response message for ``DeleteRange``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    deleted: Annotated[int, 2] = 0
    prev_kvs: Annotated[Sequence[KeyValue], 3] = ()


class Compare(Message):
    """A transaction condition. Only the field selected by ``target`` is compared."""

    result: Annotated[int, 1, CompareResult] = 0
    target: Annotated[int, 2, CompareTarget] = 0
    key: Annotated[bytes, 3] = b""
    version: Annotated[int, 4] = 0
    create_revision: Annotated[int, 5] = 0
    mod_revision: Annotated[int, 6] = 0
    value: Annotated[bytes, 7] = b""
    lease: Annotated[int, 8] = 0
    range_end: Annotated[bytes, 64] = b""


class RequestOp(Message):
    """An operation in a transaction. Exactly one of its fields is set."""

    request_range: Annotated[RangeRequest, 1, OneOf("request")] = EMPTY
    request_put: Annotated[PutRequest, 2, OneOf("request")] = EMPTY
    request_delete_range: Annotated[DeleteRangeRequest, 3, OneOf("request")] = EMPTY
    request_txn: Annotated[TxnRequest, 4, OneOf("request")] = EMPTY


class ResponseOp(Message):
    """The result of an operation in a transaction. Exactly one of its fields is set."""

    response_range: Annotated[RangeResponse, 1, OneOf("response")] = EMPTY
    response_put: Annotated[PutResponse, 2, OneOf("response")] = EMPTY
    response_delete_range: Annotated[DeleteRangeResponse, 3, OneOf("response")] = EMPTY
    response_txn: Annotated[TxnResponse, 4, OneOf("response")] = EMPTY


class TxnRequest(Message):
    """The request message for ``Txn``."""

    compare: Annotated[Sequence[Compare], 1] = ()
    success: Annotated[Sequence[RequestOp], 2] = ()
    failure: Annotated[Sequence[RequestOp], 3] = ()


class TxnResponse(Message):
    """The response message for ``Txn``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    succeeded: Annotated[bool, 2] = False
    responses: Annotated[Sequence[ResponseOp], 3] = ()


class CompactionRequest(Message):
    """The request message for ``Compact``."""

    revision: Annotated[int, 1] = 0
    physical: Annotated[bool, 2] = False


class CompactionResponse(Message):
    """The response message for ``Compact``."""

    header: Annotated[ResponseHeader, 1] = EMPTY


# -- Watch -------------------------------------------------------------------------------------------------------------


class WatchCreateRequest(Message):
    """A request to create a watch."""

    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    start_revision: Annotated[int, 3] = 0
    progress_notify: Annotated[bool, 4] = False
    filters: Annotated[Sequence[int], 5, FilterType] = ()
    prev_kv: Annotated[bool, 6] = False
    watch_id: Annotated[int, 7] = 0
    fragment: Annotated[bool, 8] = False


class WatchCancelRequest(Message):
    """A request to cancel a watch."""

    watch_id: Annotated[int, 1] = 0


class WatchProgressRequest(Message):
    """A request for a progress notification on a watch stream."""


class WatchRequest(Message):
    """A client message on a watch stream. Exactly one of its fields is set."""

    create_request: Annotated[WatchCreateRequest, 1, OneOf("request_union")] = EMPTY
    cancel_request: Annotated[WatchCancelRequest, 2, OneOf("request_union")] = EMPTY
    progress_request: Annotated[WatchProgressRequest, 3, OneOf("request_union")] = EMPTY


class WatchResponse(Message):
    """The response message for ``Watch``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    watch_id: Annotated[int, 2] = 0
    created: Annotated[bool, 3] = False
    canceled: Annotated[bool, 4] = False
    compact_revision: Annotated[int, 5] = 0
    cancel_reason: Annotated[str, 6] = ""
    fragment: Annotated[bool, 7] = False
    events: Annotated[Sequence[Event], 11] = ()


# -- Lease -------------------------------------------------------------------------------------------------------------


class LeaseGrantRequest(Message):
    """The request message for ``LeaseGrant``."""

    ttl: Annotated[int, 1, JsonName("TTL")] = 0
    id: Annotated[int, 2, JsonName("ID")] = 0


class LeaseGrantResponse(Message):
    """The response message for ``LeaseGrant``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    id: Annotated[int, 2, JsonName("ID")] = 0
    ttl: Annotated[int, 3, JsonName("TTL")] = 0
    error: Annotated[str, 4] = ""


class LeaseRevokeRequest(Message):
    """The request message for ``LeaseRevoke``."""

    id: Annotated[int, 1, JsonName("ID")] = 0


class LeaseRevokeResponse(Message):
    """The response message for ``LeaseRevoke``."""

    header: Annotated[ResponseHeader, 1] = EMPTY


class LeaseKeepAliveRequest(Message):
    """The request message for ``LeaseKeepAlive``."""

    id: Annotated[int, 1, JsonName("ID")] = 0


class LeaseKeepAliveResponse(Message):
    """The response message for ``LeaseKeepAlive``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    id: Annotated[int, 2, JsonName("ID")] = 0
    ttl: Annotated[int, 3, JsonName("TTL")] = 0


class LeaseTimeToLiveRequest(Message):
    """The request message for ``LeaseTimeToLive``."""

    id: Annotated[int, 1, JsonName("ID")] = 0
    keys: Annotated[bool, 2] = False


class LeaseTimeToLiveResponse(Message):
    """The response message for ``LeaseTimeToLive``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    id: Annotated[int, 2, JsonName("ID")] = 0
    ttl: Annotated[int, 3, JsonName("TTL")] = 0
    granted_ttl: Annotated[int, 4, JsonName("grantedTTL")] = 0
    keys: Annotated[Sequence[bytes], 5] = ()


class LeaseLeasesRequest(Message):
    """The request message for ``LeaseLeases``."""


class LeaseStatus(Message):
    """An active lease."""

    id: Annotated[int, 1, JsonName("ID")] = 0


class LeaseLeasesResponse(Message):
    """The response message for ``LeaseLeases``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    leases: Annotated[Sequence[LeaseStatus], 2] = ()


# -- Cluster -----------------------------------------------------------------------------------------------------------


class Member(Message):
    """A member of the cluster."""

    id: Annotated[int, 1, UNSIGNED, JsonName("ID")] = 0
    name: Annotated[str, 2] = ""
    peer_urls: Annotated[Sequence[str], 3, JsonName("peerURLs")] = ()
    client_urls: Annotated[Sequence[str], 4, JsonName("clientURLs")] = ()
    is_learner: Annotated[bool, 5, JsonName("isLearner")] = False


class MemberListRequest(Message):
    """The request message for ``MemberList``."""

    linearizable: Annotated[bool, 1] = False


class MemberListResponse(Message):
    """The response message for ``MemberList``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    members: Annotated[Sequence[Member], 2] = ()


# -- Maintenance -------------------------------------------------------------------------------------------------------


class AlarmRequest(Message):
    """The request message for ``Alarm``."""

    action: Annotated[int, 1, AlarmAction] = 0
    member_id: Annotated[int, 2, UNSIGNED, JsonName("memberID")] = 0
    alarm: Annotated[int, 3, AlarmType] = 0


class AlarmMember(Message):
    """An alarm raised on a member."""

    member_id: Annotated[int, 1, UNSIGNED, JsonName("memberID")] = 0
    alarm: Annotated[int, 2, AlarmType] = 0


class AlarmResponse(Message):
    """The response message for ``Alarm``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    alarms: Annotated[Sequence[AlarmMember], 2] = ()


class StatusRequest(Message):
    """The request message for ``Status``."""


class StatusResponse(Message):
    """The response message for ``Status``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    version: Annotated[str, 2] = ""
    db_size: Annotated[int, 3, JsonName("dbSize")] = 0
    leader: Annotated[int, 4, UNSIGNED] = 0
    raft_index: Annotated[int, 5, UNSIGNED, JsonName("raftIndex")] = 0
    raft_term: Annotated[int, 6, UNSIGNED, JsonName("raftTerm")] = 0
    raft_applied_index: Annotated[int, 7, UNSIGNED, JsonName("raftAppliedIndex")] = 0
    errors: Annotated[Sequence[str], 8] = ()
    db_size_in_use: Annotated[int, 9, JsonName("dbSizeInUse")] = 0
    is_learner: Annotated[bool, 10, JsonName("isLearner")] = False
    storage_version: Annotated[str, 11, JsonName("storageVersion")] = ""
    db_size_quota: Annotated[int, 12, JsonName("dbSizeQuota")] = 0


class DefragmentRequest(Message):
    """The request message for ``Defragment``."""


class DefragmentResponse(Message):
    """The response message for ``Defragment``."""

    header: Annotated[ResponseHeader, 1] = EMPTY


class HashRequest(Message):
    """The request message for ``Hash``."""


class HashResponse(Message):
    """The response message for ``Hash``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    hash: Annotated[int, 2, UINT32] = 0


class HashKVRequest(Message):
    """The request message for ``HashKV``."""

    revision: Annotated[int, 1] = 0


class HashKVResponse(Message):
    """The response message for ``HashKV``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    hash: Annotated[int, 2, UINT32] = 0
    compact_revision: Annotated[int, 3] = 0
    hash_revision: Annotated[int, 4] = 0


class HealthCheckRequest(Message):
    """The request message for ``Check`` in the standard gRPC Health service."""

    service: Annotated[str, 1] = ""


class HealthCheckResponse(Message):
    """The response message for ``Check``."""

    status: Annotated[int, 1] = 0


# -- Auth --------------------------------------------------------------------------------------------------------------


class AuthenticateRequest(Message):
    """The request message for ``Authenticate``."""

    name: Annotated[str, 1] = ""
    password: Annotated[str, 2] = ""


class AuthenticateResponse(Message):
    """The response message for ``Authenticate``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    token: Annotated[str, 2] = ""


class AuthStatusRequest(Message):
    """The request message for ``AuthStatus``."""


class AuthStatusResponse(Message):
    """The response message for ``AuthStatus``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    enabled: Annotated[bool, 2] = False


# -- Lock (v3lockpb) ---------------------------------------------------------------------------------------------------


class LockRequest(Message):
    """The request message for ``Lock``."""

    name: Annotated[bytes, 1] = b""
    lease: Annotated[int, 2] = 0


class LockResponse(Message):
    """The response message for ``Lock``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    key: Annotated[bytes, 2] = b""


class UnlockRequest(Message):
    """The request message for ``Unlock``."""

    key: Annotated[bytes, 1] = b""


class UnlockResponse(Message):
    """The response message for ``Unlock``."""

    header: Annotated[ResponseHeader, 1] = EMPTY


# -- Election (v3electionpb) -------------------------------------------------------------------------------------------


class LeaderKey(Message):
    """The key that identifies the winner of an election campaign."""

    name: Annotated[bytes, 1] = b""
    key: Annotated[bytes, 2] = b""
    rev: Annotated[int, 3] = 0
    lease: Annotated[int, 4] = 0


class CampaignRequest(Message):
    """The request message for ``Campaign``."""

    name: Annotated[bytes, 1] = b""
    lease: Annotated[int, 2] = 0
    value: Annotated[bytes, 3] = b""


class CampaignResponse(Message):
    """The response message for ``Campaign``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    leader: Annotated[LeaderKey, 2] = EMPTY


class ProclaimRequest(Message):
    """The request message for ``Proclaim``."""

    leader: Annotated[LeaderKey, 1] = EMPTY
    value: Annotated[bytes, 2] = b""


class ProclaimResponse(Message):
    """The response message for ``Proclaim``."""

    header: Annotated[ResponseHeader, 1] = EMPTY


class LeaderRequest(Message):
    """The request message for ``Leader``."""

    name: Annotated[bytes, 1] = b""


class LeaderResponse(Message):
    """The response message for ``Leader``."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    kv: Annotated[KeyValue, 2] = EMPTY


class ResignRequest(Message):
    """The request message for ``Resign``."""

    leader: Annotated[LeaderKey, 1] = EMPTY


class ResignResponse(Message):
    """The response message for ``Resign``."""

    header: Annotated[ResponseHeader, 1] = EMPTY


globals().update(build_messages(globals()))
