"""The messages of etcd's v3 API: rpc.proto, kv.proto, v3lock.proto and v3election.proto, as far as they are served.

Names are etcd's in Python's spelling: ``peerURLs`` is ``peer_urls``, ``TTL`` is ``ttl``. The last line replaces each
declaration by a class of protobuf.
"""

from __future__ import annotations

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
    """The request of a method that is refused."""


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
    """What each answer begins with."""

    cluster_id: Annotated[int, 1, UNSIGNED] = 0
    member_id: Annotated[int, 2, UNSIGNED] = 0
    revision: Annotated[int, 3] = 0
    raft_term: Annotated[int, 4, UNSIGNED] = 0


# -- KV ----------------------------------------------------------------------------------------------------------------


class RangeRequest(Message):
    """What ``Range`` is called with."""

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
    """What ``Range`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    kvs: Annotated[Sequence[KeyValue], 2] = ()
    more: Annotated[bool, 3] = False
    count: Annotated[int, 4] = 0


class PutRequest(Message):
    """What ``Put`` is called with."""

    key: Annotated[bytes, 1] = b""
    value: Annotated[bytes, 2] = b""
    lease: Annotated[int, 3] = 0
    prev_kv: Annotated[bool, 4] = False
    ignore_value: Annotated[bool, 5] = False
    ignore_lease: Annotated[bool, 6] = False


class PutResponse(Message):
    """What ``Put`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    prev_kv: Annotated[KeyValue, 2] = EMPTY


class DeleteRangeRequest(Message):
    """What ``DeleteRange`` is called with."""

    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    prev_kv: Annotated[bool, 3] = False


class DeleteRangeResponse(Message):
    """What ``DeleteRange`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    deleted: Annotated[int, 2] = 0
    prev_kvs: Annotated[Sequence[KeyValue], 3] = ()


class Compare(Message):
    """A condition of a transaction. Only the attribute that ``target`` names counts."""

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
    """An operation of a transaction: one of its attributes is set."""

    request_range: Annotated[RangeRequest, 1, OneOf("request")] = EMPTY
    request_put: Annotated[PutRequest, 2, OneOf("request")] = EMPTY
    request_delete_range: Annotated[DeleteRangeRequest, 3, OneOf("request")] = EMPTY
    request_txn: Annotated[TxnRequest, 4, OneOf("request")] = EMPTY


class ResponseOp(Message):
    """The result of an operation: one of its attributes is set."""

    response_range: Annotated[RangeResponse, 1, OneOf("response")] = EMPTY
    response_put: Annotated[PutResponse, 2, OneOf("response")] = EMPTY
    response_delete_range: Annotated[DeleteRangeResponse, 3, OneOf("response")] = EMPTY
    response_txn: Annotated[TxnResponse, 4, OneOf("response")] = EMPTY


class TxnRequest(Message):
    """What ``Txn`` is called with."""

    compare: Annotated[Sequence[Compare], 1] = ()
    success: Annotated[Sequence[RequestOp], 2] = ()
    failure: Annotated[Sequence[RequestOp], 3] = ()


class TxnResponse(Message):
    """What ``Txn`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    succeeded: Annotated[bool, 2] = False
    responses: Annotated[Sequence[ResponseOp], 3] = ()


class CompactionRequest(Message):
    """What ``Compaction`` is called with."""

    revision: Annotated[int, 1] = 0
    physical: Annotated[bool, 2] = False


class CompactionResponse(Message):
    """What ``Compaction`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY


# -- Watch -------------------------------------------------------------------------------------------------------------


class WatchCreateRequest(Message):
    """What ``WatchCreate`` is called with."""

    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    start_revision: Annotated[int, 3] = 0
    progress_notify: Annotated[bool, 4] = False
    filters: Annotated[Sequence[int], 5, FilterType] = ()
    prev_kv: Annotated[bool, 6] = False
    watch_id: Annotated[int, 7] = 0
    fragment: Annotated[bool, 8] = False


class WatchCancelRequest(Message):
    """What ``WatchCancel`` is called with."""

    watch_id: Annotated[int, 1] = 0


class WatchProgressRequest(Message):
    """What ``WatchProgress`` is called with."""


class WatchRequest(Message):
    """What a client sends on a stream of watches: one of its attributes is set."""

    create_request: Annotated[WatchCreateRequest, 1, OneOf("request_union")] = EMPTY
    cancel_request: Annotated[WatchCancelRequest, 2, OneOf("request_union")] = EMPTY
    progress_request: Annotated[WatchProgressRequest, 3, OneOf("request_union")] = EMPTY


class WatchResponse(Message):
    """What ``Watch`` answers."""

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
    """What ``LeaseGrant`` is called with."""

    ttl: Annotated[int, 1, JsonName("TTL")] = 0
    id: Annotated[int, 2, JsonName("ID")] = 0


class LeaseGrantResponse(Message):
    """What ``LeaseGrant`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    id: Annotated[int, 2, JsonName("ID")] = 0
    ttl: Annotated[int, 3, JsonName("TTL")] = 0
    error: Annotated[str, 4] = ""


class LeaseRevokeRequest(Message):
    """What ``LeaseRevoke`` is called with."""

    id: Annotated[int, 1, JsonName("ID")] = 0


class LeaseRevokeResponse(Message):
    """What ``LeaseRevoke`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY


class LeaseKeepAliveRequest(Message):
    """What ``LeaseKeepAlive`` is called with."""

    id: Annotated[int, 1, JsonName("ID")] = 0


class LeaseKeepAliveResponse(Message):
    """What ``LeaseKeepAlive`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    id: Annotated[int, 2, JsonName("ID")] = 0
    ttl: Annotated[int, 3, JsonName("TTL")] = 0


class LeaseTimeToLiveRequest(Message):
    """What ``LeaseTimeToLive`` is called with."""

    id: Annotated[int, 1, JsonName("ID")] = 0
    keys: Annotated[bool, 2] = False


class LeaseTimeToLiveResponse(Message):
    """What ``LeaseTimeToLive`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    id: Annotated[int, 2, JsonName("ID")] = 0
    ttl: Annotated[int, 3, JsonName("TTL")] = 0
    granted_ttl: Annotated[int, 4, JsonName("grantedTTL")] = 0
    keys: Annotated[Sequence[bytes], 5] = ()


class LeaseLeasesRequest(Message):
    """What ``LeaseLeases`` is called with."""


class LeaseStatus(Message):
    """A lease that exists."""

    id: Annotated[int, 1, JsonName("ID")] = 0


class LeaseLeasesResponse(Message):
    """What ``LeaseLeases`` answers."""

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
    """What ``MemberList`` is called with."""

    linearizable: Annotated[bool, 1] = False


class MemberListResponse(Message):
    """What ``MemberList`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    members: Annotated[Sequence[Member], 2] = ()


# -- Maintenance -------------------------------------------------------------------------------------------------------


class AlarmRequest(Message):
    """What ``Alarm`` is called with."""

    action: Annotated[int, 1, AlarmAction] = 0
    member_id: Annotated[int, 2, UNSIGNED, JsonName("memberID")] = 0
    alarm: Annotated[int, 3, AlarmType] = 0


class AlarmMember(Message):
    """An alarm of one member."""

    member_id: Annotated[int, 1, UNSIGNED, JsonName("memberID")] = 0
    alarm: Annotated[int, 2, AlarmType] = 0


class AlarmResponse(Message):
    """What ``Alarm`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    alarms: Annotated[Sequence[AlarmMember], 2] = ()


class StatusRequest(Message):
    """What ``Status`` is called with."""


class StatusResponse(Message):
    """What ``Status`` answers."""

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
    """What ``Defragment`` is called with."""


class DefragmentResponse(Message):
    """What ``Defragment`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY


class HashRequest(Message):
    """What ``Hash`` is called with."""


class HashResponse(Message):
    """What ``Hash`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    hash: Annotated[int, 2, UINT32] = 0


class HashKVRequest(Message):
    """What ``HashKV`` is called with."""

    revision: Annotated[int, 1] = 0


class HashKVResponse(Message):
    """What ``HashKV`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    hash: Annotated[int, 2, UINT32] = 0
    compact_revision: Annotated[int, 3] = 0
    hash_revision: Annotated[int, 4] = 0


class HealthCheckRequest(Message):
    """What ``Check`` of gRPC's own service Health is called with."""

    service: Annotated[str, 1] = ""


class HealthCheckResponse(Message):
    """What ``Check`` answers."""

    status: Annotated[int, 1] = 0


# -- Auth --------------------------------------------------------------------------------------------------------------


class AuthenticateRequest(Message):
    """What ``Authenticate`` is called with."""

    name: Annotated[str, 1] = ""
    password: Annotated[str, 2] = ""


class AuthenticateResponse(Message):
    """What ``Authenticate`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    token: Annotated[str, 2] = ""


class AuthStatusRequest(Message):
    """What ``AuthStatus`` is called with."""


class AuthStatusResponse(Message):
    """What ``AuthStatus`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    enabled: Annotated[bool, 2] = False


# -- Lock (v3lockpb) ---------------------------------------------------------------------------------------------------


class LockRequest(Message):
    """What ``Lock`` is called with."""

    name: Annotated[bytes, 1] = b""
    lease: Annotated[int, 2] = 0


class LockResponse(Message):
    """What ``Lock`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    key: Annotated[bytes, 2] = b""


class UnlockRequest(Message):
    """What ``Unlock`` is called with."""

    key: Annotated[bytes, 1] = b""


class UnlockResponse(Message):
    """What ``Unlock`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY


# -- Election (v3electionpb) -------------------------------------------------------------------------------------------


class LeaderKey(Message):
    """A leadership that a campaign has won."""

    name: Annotated[bytes, 1] = b""
    key: Annotated[bytes, 2] = b""
    rev: Annotated[int, 3] = 0
    lease: Annotated[int, 4] = 0


class CampaignRequest(Message):
    """What ``Campaign`` is called with."""

    name: Annotated[bytes, 1] = b""
    lease: Annotated[int, 2] = 0
    value: Annotated[bytes, 3] = b""


class CampaignResponse(Message):
    """What ``Campaign`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    leader: Annotated[LeaderKey, 2] = EMPTY


class ProclaimRequest(Message):
    """What ``Proclaim`` is called with."""

    leader: Annotated[LeaderKey, 1] = EMPTY
    value: Annotated[bytes, 2] = b""


class ProclaimResponse(Message):
    """What ``Proclaim`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY


class LeaderRequest(Message):
    """What ``Leader`` is called with."""

    name: Annotated[bytes, 1] = b""


class LeaderResponse(Message):
    """What ``Leader`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY
    kv: Annotated[KeyValue, 2] = EMPTY


class ResignRequest(Message):
    """What ``Resign`` is called with."""

    leader: Annotated[LeaderKey, 1] = EMPTY


class ResignResponse(Message):
    """What ``Resign`` answers."""

    header: Annotated[ResponseHeader, 1] = EMPTY


globals().update(build_messages(globals()))
