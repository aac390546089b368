"""Descriptions and their attributes. Names and values are spelled out here, because other releases send them too."""

import contextlib
import dataclasses
import json
import random
import shutil
from pathlib import Path

import pytest
from support.mixed_releases import release
from support.releases import LATEST
from support.tiers import long

from replikv.peer.membership.admission import Admission
from replikv.peer.membership.changes import with_final_attributes
from replikv.peer.membership.description import (
    Description,
    InitialMember,
    LastCommit,
    LogEnd,
    LogState,
    MemberKind,
    RecoveryMark,
    RestoreMark,
    VoteLease,
)
from replikv.raft.entries import EntryKind
from replikv.raft.membership import ChangeKind, MemberChange, MemberRecord, Membership, MembershipChange
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage
from replikv.transport.base import Hello

RECORDED = [
    ({"release": "0.7.0"}, {"version": "0.7.0"}),
    ({"command_version": 5}, {"commands": "5"}),
    ({"machine_version": 2}, {"machine": "2"}),
    ({"marks_registrations": True}, {"marks": "yes"}),
    ({"cluster_name": "shop"}, {"cluster": "shop"}),
    ({"origin": ""}, {"origin": ""}),
    ({"zone": "north"}, {"zone": "north"}),
    ({"host": "a"}, {"host": "a"}),
    ({"is_volatile": True}, {"storage": "memory"}),
    ({"is_ephemeral": True}, {"ephemeral": "yes"}),
    ({"has_backup": True}, {"backup": "yes"}),
    ({"needs_second_copy": True}, {"copies": "2"}),
    ({"recovers_after_s": 40.0}, {"recovers": "40.000"}),
    ({"vote_lease": VoteLease(10, 0.1)}, {"lease": "10 0.1"}),
    ({"vote_lease": VoteLease(10, 0.00001)}, {"lease": "10 1e-05"}),
    ({"value_bytes_max": 1}, {"value": "1"}),
    ({"entry_bytes_max": 2}, {"entry": "2"}),
    ({"frame_bytes_max": 3}, {"frame": "3"}),
    ({"announcements": frozenset({"unlisted", "etcd 1 url"})}, {"says:unlisted": "yes", "says:etcd 1 url": "yes"}),
    ({"is_permanent_learner": True}, {"learner": "always"}),
    ({"leaving_run": "1f"}, {"learner": "leaving:1f"}),
    ({"leaving_run": ""}, {"learner": "leaving:"}),
    ({"restore": RestoreMark(1700000000, 5, True, False)}, {"recovered": "backup 1700000000 5 1 0"}),
    ({"recovery": RecoveryMark(7, 1700000000)}, {"recovered": "7 1700000000"}),
    ({"restoring_voters": 3}, {"restoring": "3"}),
    ({"is_silent": True}, {"silent": "yes"}),
    ({"verbatim": {"colour": "green"}}, {"colour": "green"}),
]
UNRECORDED = [
    ({"may_replace": True}, {"replaces": "yes"}),
    ({"succeeds": "b0"}, {"succeeds": "b0"}),
    ({"previous_incarnation": "b0"}, {"former": "b0"}),
    ({"worker_of": "a"}, {"worker-of": "a"}),
    ({"replays": True}, {"replays": "yes"}),
    ({"run": "1f"}, {"run": "1f"}),
    ({"is_empty": True}, {"empty": "yes"}),
    ({"partner": "a1"}, {"partner": "a1"}),
    ({"view": ""}, {"view": ""}),
    (
        {"initial_members": (InitialMember("a", "a:1", "a1"), InitialMember("b", "b:1", "b1"))},
        {"founders": "a\ta:1\ta1\nb\tb:1\tb1"},
    ),
    ({"has_host_certificate": True}, {"host-certificate": "yes"}),
]
TRANSIENT = [
    ({}, {}, {}),
    ({"is_catching_up": True}, {"~catching-up": "yes"}, {"catching-up": "yes"}),
    ({"is_disk_full": True}, {"~disk-full": "yes"}, {"catching-up": "disk-full"}),
    ({"stopped_at": LogEnd(2, 9)}, {"~stopping": "2 9"}, {"catching-up": "stopping 2 9"}),
    ({"is_beside_unsupported": True}, {"~beside-unsupported": "yes"}, {"catching-up": "beside-unsupported"}),
    ({"stranded": LogState(2, 9, 8, 3)}, {"~stranded": "2 9 8 3"}, {"stranded": "2 9 8 3"}),
    ({"holds_lease": True}, {"~holds-lease": "yes"}, {"stranded": "no"}),
    ({"is_rejoining": True}, {"~rejoins": "yes"}, {"rejoins": "yes"}),
    (
        {"is_rejoining": True, "last_commit": LastCommit(9, 2)},
        {"~rejoins": "yes", "~commit": "9 2"},
        {"rejoins": "9 2"},
    ),
]
"""The fields, their attributes in version 2, and their attributes in version 1."""


def hello(attributes):
    return Hello(cluster_id="c", node_id="b", incarnation="b1", address="b:1", attributes=attributes)


def received(attributes):
    return Description.of_hello(hello(attributes))


def leader(recorded, admission_class=Admission):
    """Return the admission of a, in a cluster in which b has these recorded attributes."""
    members = {"a": MemberRecord("a:1", "a1", 1), "b": MemberRecord("b:1", "b1", 1, recorded)}
    return admission_class(Identity("c", "a", "a1", "a:1", "a:1"), Membership(frozenset("ab"), members=members), 1)


def recorded_after(recorded, sent, admission_class=Admission):
    """Return the attributes that a leader would record for b after this hello, or None if it would change nothing."""
    admission = leader(recorded, admission_class)
    if admission.admit(hello(sent)) is not None or (change := admission.unrecorded()) is None:
        return None
    return next((one.attributes for one in change.changes if one.node_id == "b"), None)


def test_the_tables_of_these_tests_cover_every_field():
    covered = {name for fields, *_ in (*RECORDED, *UNRECORDED, *TRANSIENT) for name in fields}
    assert {field.name for field in dataclasses.fields(Description)} == covered | {"protocol"}


@pytest.mark.parametrize(("fields", "attributes"), RECORDED + UNRECORDED)
def test_a_field_survives_a_round_trip(fields, attributes):
    description = Description(**fields)
    assert attributes == description.encode()
    assert description == Description.decode(attributes)
    assert (attributes if (fields, attributes) in RECORDED else {}) == description.recordable.encode()


@pytest.mark.parametrize(("fields", "bare", "packed"), TRANSIENT)
def test_a_hello_states_its_transient_fields_for_both_versions(fields, bare, packed):
    sent = Description(**fields).for_hello()
    assert Description(**fields, protocol=2) == received(sent)
    assert bare | {"~protocol": "2"} == json.loads(sent.pop("former"))
    assert packed == sent
    assert {} == Description(**fields).encode()


@pytest.mark.parametrize(("fields", "bare", "packed"), TRANSIENT)
def test_the_hellos_of_the_previous_and_the_next_release_are_understood(fields, bare, packed):
    assert Description(**fields, protocol=3) == received(bare | {"~protocol": "3"})
    assert Description(**{"is_catching_up": "catching-up" in packed, **fields}) == received(packed)
    assert ("catching-up" not in packed) == received(packed).is_up_to_date == Description(**fields).is_up_to_date


def test_transient_fields_do_not_hide_each_other():
    description = Description(protocol=2, **{name: value for fields, *_ in TRANSIENT for name, value in fields.items()})
    assert description == received(description.for_hello())


@pytest.mark.parametrize("former", ["0123abcd", "12345678", "{}", '{"~protocol":2}', '{"empty":"yes"}', "[" * 4000])
def test_a_hello_without_folded_attributes_is_read_as_version_1(former):
    expected = Description(previous_incarnation=former, holds_lease=True)
    assert expected == received({"former": former, "stranded": "no"})


def test_a_folded_object_cannot_set_other_attributes():
    folded = {"~protocol": "2", "host": "a", "version": "9.9.9"}
    assert Description(protocol=2) == received({"former": json.dumps(folded)})


def test_a_node_speaks_only_version_1_unless_its_last_hello_says_otherwise():
    admission = leader({"~protocol": "2"})
    assert admission.speaks_only_version_1("b")
    assert admission.speaks_only_version_1("unknown")
    for sent, expected in ((Description().for_hello(), False), ({}, True), ({"~protocol": "3"}, False)):
        assert admission.admit(hello(sent)) is None
        assert expected == admission.speaks_only_version_1("b")


@pytest.mark.parametrize(
    "transient", [{"~protocol": "3", "~mood": "busy"}, {"former": '{"~protocol":"3","~mood":"busy"}'}]
)
def test_an_unknown_attribute_is_recorded_unless_it_is_transient(transient):
    assert {"colour": "green"} == recorded_after({}, {"colour": "green", **transient})
    assert recorded_after({"colour": "green"}, {"colour": "green", **transient}) is None


def test_a_transient_attribute_is_ignored_outside_hellos():
    attributes = {"~disk-full": "yes", "~mood": "busy"}
    assert Description() == Description.of(MemberRecord("b:1", attributes=attributes))
    change = MemberChange(ChangeKind.ADD_LEARNER, "c", "c:1", "c1", attributes | {"colour": "green"})
    assert [{"colour": "green"}] == [one.attributes for one in with_final_attributes(leader({}).membership, [change])]


def test_changing_a_field_keeps_the_other_attributes_as_they_are():
    odd = {"colour": "green", "storage": "tape", "frame": "007", "recovered": "?", "ephemeral": ""}
    description = Description.decode(odd | {"learner": "yes", "says:old": "no"})
    changed = dataclasses.replace(description, is_permanent_learner=False, announcements=frozenset(), zone="north")
    assert odd | {"zone": "north"} == changed.encode()


def test_a_record_is_decoded_again_only_if_it_changes():
    record = MemberRecord("b:1", attributes={"zone": "north"})
    assert Description.of(record) is record.parsed
    assert "south" == Description.of(dataclasses.replace(record, attributes={"zone": "south"})).zone


@pytest.mark.parametrize(
    ("attributes", "kind", "properties"),
    [
        ({}, MemberKind.DURABLE, (True, False, False)),
        ({"version": "0.3.0"}, MemberKind.DURABLE, (True, False, False)),
        ({"ephemeral": "yes"}, MemberKind.EPHEMERAL, (False, False, True)),
        ({"storage": "memory"}, MemberKind.VOLATILE, (False, True, False)),
        ({"storage": "memory", "ephemeral": "yes"}, MemberKind.VOLATILE_EPHEMERAL, (False, True, True)),
    ],
)
def test_the_attributes_determine_the_kind(attributes, kind, properties):
    assert kind is Description.decode(attributes).kind
    assert properties == (kind.is_durable, kind.is_volatile, kind.is_ephemeral)


def test_attributes_that_the_cluster_granted_do_not_count_as_reported():
    assert not Description.decode({}).has_reported
    assert not Description.decode({"learner": "always", "recovered": "7 1700000000"}).has_reported
    assert Description.decode({"learner": "always", "version": "0.3.0"}).has_reported


def stored_attributes(directory):
    """Return the attributes in a data directory's snapshot and log."""
    with contextlib.closing(DiskStorage(directory, segment_bytes=1 << 16)) as storage:
        image = storage.image
        found = list(image.snapshot().membership.members.values())
        for entry in image.entries(image.first_index(), image.last_index() + 1):
            if entry.kind == EntryKind.MEMBERSHIP:
                found += MembershipChange.decode(entry.data).changes
    return [each.attributes for each in found if each.attributes]


def test_the_attributes_that_every_release_stored_are_encoded_as_they_were(tmp_path):
    golden = Path(__file__).parents[2] / "storage" / "golden"
    directories = [path.parent for name in ("release-*/**/wal", "commands-*/**/wal") for path in golden.glob(name)]
    copies = [shutil.copytree(path, tmp_path / str(number)) for number, path in enumerate(directories)]
    stored = [attributes for copy in copies for attributes in stored_attributes(copy)]
    assert len(stored) > 50
    for attributes in stored:
        description = Description.decode(attributes)
        assert attributes == description.encode()
        assert description.verbatim.items() <= {("spreads", "yes"), ("commands", "0")}


# -- random attributes -------------------------------------------------------------------------------------------------

VALID = [item for _, *forms in (*RECORDED, *UNRECORDED, *TRANSIENT) for form in forms for item in form.items()]
VALID += [("~protocol", "2"), ("~mood", "busy"), ("former", '{"~protocol":"2","~stopping":"2 9"}')]
FRAGMENTS = [
    "",
    " ",
    "\n",
    "\t",
    "0",
    "-",
    ".",
    "e+999",
    "9" * 20,
    "9" * 5000,
    "٣",
    "²",
    "nan",
    "~",
    "{",
    "[" * 2000,
    '"',
]


def random_attributes(randomness):
    """Return some valid attributes, of which about half have another attribute's value or a damaged one."""
    attributes = {}
    for name, text in randomness.sample(VALID, randomness.randrange(12)):
        start, end = sorted(randomness.choices(range(len(text) + 1), k=2))
        damaged = text[:start] + randomness.choice(FRAGMENTS) + text[end:]
        attributes[name] = randomness.choice([text, text, damaged, randomness.choice(VALID)[1]])
    return attributes


@pytest.mark.parametrize("count", [500, long(50_000)])
def test_any_attributes_are_decoded_and_reproduced(count):
    randomness = random.Random(1)
    for _ in range(count):
        attributes = random_attributes(randomness)
        assert {name: text for name, text in attributes.items() if name[0] != "~"} == Description.decode(
            attributes
        ).encode()
        said = received(attributes)
        assert not [name for name in (*said.encode(), *said.for_hello()) if name[0] == "~"]
        assert said.recordable == received(said.for_hello()).recordable


@pytest.mark.slow
@pytest.mark.parametrize("count", [1000, long(25_000)])
def test_a_leader_records_what_the_previous_release_would(count):
    """The exceptions are attributes that only appear in the hello of a call, which no leader admits."""
    previous, randomness = release(LATEST).peer.membership.admission.Admission, random.Random(2)
    for _ in range(count):
        recorded, attributes = random_attributes(randomness), random_attributes(randomness)
        sent = {name: text for name, text in attributes.items() if name not in ("view", "worker-of", "replays")}
        sent = {name: text for name, text in sent.items() if name[0] != "~"}
        sent = randomness.choice([sent, received(attributes | {"~protocol": "2"}).recordable.for_hello()])
        updated = recorded_after(recorded, sent)
        assert recorded_after(recorded, sent, previous) == updated, (recorded, sent)
