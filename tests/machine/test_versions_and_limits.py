"""Replicated cluster settings: versions never decrease, and limits change only through commands."""

import struct
from collections.abc import Iterable, Iterator

import pytest

from replikv.errors import InternalError, UpgradeRequiredError
from replikv.machine import commands
from replikv.machine.base import StateMachine
from replikv.machine.cluster_settings import (
    KNOWN_VERSION,
    STATE,
    Limits,
    ReplicatedSettings,
    Versions,
    decode_set_limits,
    encode_set_limits,
    encode_upgrade,
)
from replikv.machine.envelope import CommandKind, Envelope, ResultStatus
from replikv.machine.replica import Replica

OK = bytes([ResultStatus.OK])
UNKNOWN = bytes([ResultStatus.UNKNOWN_COMMAND])
LIMITS = Limits(state_bytes=10_000, keys=20, leases=3, sessions=2, operations=5)


class Versioned(StateMachine):
    """Records its calls, in order."""

    version = 3

    def __init__(self) -> None:
        self.told: list[object] = []

    def activate(self, version: int) -> None:
        self.told.append(version)

    def apply(self, position: int, command: bytes) -> bytes:
        self.told.append(command)
        return b""

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"state"])

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.told.append(b"".join(chunks))
        if b"unreadable" in self.told:
            raise ValueError("unreadable")


def cluster(payload: bytes) -> bytes:
    return Envelope(CommandKind.CLUSTER, 0, 0, 0, payload).encode()


def upgrade(version: int, machine: int = 0) -> bytes:
    return cluster(encode_upgrade(Versions(version, machine)))


def put(key: str) -> bytes:
    return Envelope(CommandKind.MAP, 0, 0, 0, commands.encode_put(key.encode(), b"\x01")).encode()


def test_versions_never_decrease() -> None:
    """A late or repeated UPGRADE never lowers a version, and does not activate the state machine again."""
    machine = Versioned()
    replica = Replica(machine)
    for command in (upgrade(1, 2), upgrade(0, 3), upgrade(1, 1), upgrade(1, 2)):
        assert OK == replica.apply(command)
    assert Versions(1, 3) == replica.cluster_settings.versions
    assert [2, 3] == machine.told


def test_a_state_machine_is_activated_at_the_log_position_of_the_upgrade() -> None:
    machine = Versioned()
    custom = Envelope(CommandKind.CUSTOM, 0, 0, 0, b"x").encode()
    Replica(machine).apply_many([custom, upgrade(1, 3), custom])
    assert [b"x", 3, b"x"] == machine.told


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (
            upgrade(KNOWN_VERSION + 1),
            f"command version {KNOWN_VERSION + 1}, but this peer only supports {KNOWN_VERSION}",
        ),
        (upgrade(1, 4), "version 4 of its StateMachine, but this peer has 3"),
    ],
)
def test_an_upgrade_to_an_unsupported_version_raises_and_changes_nothing(wanted: bytes, words: str) -> None:
    replica = Replica(Versioned())
    replica.apply_many([put("a"), upgrade(1, 2)])
    before = replica.digest()
    with pytest.raises(UpgradeRequiredError, match=words):
        replica.apply(wanted)
    assert (2, Versions(1, 2), before) == (replica.position, replica.cluster_settings.versions, replica.digest())


def test_a_replica_without_a_state_machine_stops_at_the_upgrade_that_activates_one():
    """If it continued, its snapshots would lack the effects of the state machine's commands."""
    replica = Replica()
    assert OK == replica.apply(upgrade(1, 0))
    with pytest.raises(UpgradeRequiredError, match="this peer has none: start this peer with the same machine="):
        replica.apply(upgrade(1, 1))
    assert (1, Versions(1, 0)) == (replica.position, replica.cluster_settings.versions)


def test_new_commands_have_no_effect_before_their_upgrade() -> None:
    """Commands for limits and leases are rejected before the UPGRADE, because an older member may not support them."""
    replica = Replica()
    grant = Envelope(CommandKind.MAP, 0, 0, 0, commands.encode_grant(1000)).encode()
    assert UNKNOWN == replica.apply(cluster(encode_set_limits(LIMITS)))
    assert ResultStatus.FAILED == replica.apply(grant)[0]
    assert Limits() == replica.cluster_settings.limits
    replica.apply(upgrade(1))
    assert OK == replica.apply(cluster(encode_set_limits(LIMITS)))
    assert ResultStatus.OK == replica.apply(grant)[0]
    assert LIMITS == replica.cluster_settings.limits


def test_the_operation_limit_applies_only_from_version_1() -> None:
    """Before the first UPGRADE, larger commands are applied, because older members apply them too."""
    replica = Replica()
    limit = replica.cluster_settings.limits.operations
    items = {b"%d" % number: b"\x01" for number in range(limit + 1)}
    update = Envelope(CommandKind.MAP, 0, 0, 0, commands.encode_update(items)).encode()
    assert ResultStatus.OK == replica.apply(update)[0]
    replica.apply(upgrade(1))
    assert ResultStatus.OVER_LIMIT == replica.apply(update)[0]
    del items[b"0"]
    assert (
        ResultStatus.OK == replica.apply(Envelope(CommandKind.MAP, 0, 0, 0, commands.encode_update(items)).encode())[0]
    )


@pytest.mark.parametrize(
    "payload", [b"", b"\x01", b"\x01\x00", b"\x02", encode_set_limits(LIMITS)[:-1], b"\x02" + bytes(40)]
)
def test_malformed_settings_change_nothing(payload: bytes) -> None:
    """This includes a limit of 0, which would reject every later change."""
    replica = Replica()
    replica.apply(upgrade(1))
    assert ResultStatus.FAILED == replica.apply(cluster(payload))[0]
    assert (Versions(1, 0), Limits()) == (replica.cluster_settings.versions, replica.cluster_settings.limits)


@pytest.mark.parametrize("payload", [b"\x03", b"\xff" * 9])
def test_an_unknown_operation_counts_as_an_unknown_command(payload: bytes) -> None:
    assert UNKNOWN == Replica().apply(cluster(payload))


def test_lowering_the_session_limit_evicts_sessions_immediately() -> None:
    """The least recently used sessions are evicted, and a later registration evicts one more."""
    replica = Replica()
    for nonce in range(5):
        replica.apply(Envelope(CommandKind.REGISTER, 0, nonce, 0, b"n").encode())
    replica.apply(Envelope(CommandKind.MAP, 1, 1, 0, commands.encode_put(b"a", b"\x01")).encode())
    replica.apply_many([upgrade(1), cluster(encode_set_limits(LIMITS))])
    assert [1, 5] == list(replica.sessions.table)
    replica.apply(Envelope(CommandKind.REGISTER, 0, 9, 0, b"n").encode())
    assert [1, 9] == list(replica.sessions.table)


def test_delete_prefix_respects_the_replicated_limit() -> None:
    """One command never deletes more keys than the replicated limit allows."""
    replica = Replica()
    replica.apply_many([upgrade(1), cluster(encode_set_limits(LIMITS)), *(put(f"k{number}") for number in range(12))])
    delete = Envelope(CommandKind.MAP, 0, 0, 0, commands.encode_delete_prefix(b"k", 1000)).encode()
    results = [commands.decode_delete_prefix_result(replica.apply(delete)[1:]) for _ in range(3)]
    assert [(5, True), (5, True), (2, False)] == [(result.deleted, result.more) for result in results]


# -- in snapshots ------------------------------------------------------------------------------------------------------


def test_snapshots_contain_versions_and_limits() -> None:
    """They also contain the checksum of results. The state machine is activated before its state is restored."""
    source = Replica(Versioned())
    source.apply_many([upgrade(1, 2), cluster(encode_set_limits(LIMITS)), put("a")])
    machine = Versioned()
    target = Replica(machine)
    target.restore(list(source.snapshot()))
    assert (Versions(1, 2), LIMITS) == (target.cluster_settings.versions, target.cluster_settings.limits)
    assert source.cluster_settings.checksum == target.cluster_settings.checksum != 0
    assert [2, b"state"] == machine.told
    assert target.cluster_settings is target.map.cluster_settings


def test_a_state_machine_that_fails_to_restore_keeps_its_active_version() -> None:
    source, machine = Replica(Versioned()), Versioned()
    source.apply(upgrade(1, 3))
    target = Replica(machine)
    target.apply(upgrade(1, 2))
    machine.told.append(b"unreadable")
    with pytest.raises(ValueError, match="unreadable"):
        target.restore(list(source.snapshot()))
    assert [2, b"unreadable", 3, b"state", 2] == machine.told
    assert Versions(1, 2) == target.cluster_settings.versions


@pytest.mark.parametrize(
    ("commands_version", "machine", "words"), [(KNOWN_VERSION + 1, 0, "replikv"), (1, 4, "StateMachine")]
)
def test_a_snapshot_of_a_newer_version_is_refused(
    commands_version: int, machine: int, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is rejected before any of its state is restored."""
    source = Replica(Versioned())
    source.cluster_settings.versions = Versions(commands_version, machine)
    chunks = list(source.snapshot())
    target = Replica(Versioned())
    restorer = target.restorer()
    restorer.feed(chunks[0])
    with pytest.raises(UpgradeRequiredError, match=words):
        restorer.feed(chunks[1])


def test_cluster_settings_round_trip() -> None:
    """Decoding returns the encoded state. Other formats and invalid states are rejected."""
    cluster_settings = ReplicatedSettings(Versions(1, 2), LIMITS, 0xDEADBEEF)
    data = cluster_settings.encode()
    again = ReplicatedSettings.decode(data)
    assert (cluster_settings.versions, cluster_settings.limits, cluster_settings.checksum) == (
        again.versions,
        again.limits,
        again.checksum,
    )
    for wrong in (b"", data[:-1], data + b"\0", b"\x02" + data[1:]):
        with pytest.raises(InternalError):
            ReplicatedSettings.decode(wrong)
    with pytest.raises(InternalError, match="must be at least 1"):
        ReplicatedSettings.decode(STATE.pack(1, 1, 2, 0, 0, 1, 1, 1, 1))
    with pytest.raises(struct.error):
        decode_set_limits(b"\x02", 0)
