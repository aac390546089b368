"""What a member says about itself, as typed fields, and their encoding as attributes (``docs/format.md``).

Hellos, join requests and the membership all carry attributes, which map text to text. The rest of the peer uses a
:class:`Description` instead. Names and values are stored and sent, so they never change.

A leader records a member's attributes in the membership, including those that it does not know. The exception is a
*transient* attribute, whose name starts with ``~``. Only hellos have those, so a later release can add one that is
never stored. Invariant: decoding and encoding reproduces every other attribute exactly, even if its value is invalid.
Otherwise, leaders of different releases would disagree about what to record.
"""

import dataclasses
import enum
import functools
import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin

from replikv.peer import version1
from replikv.raft.membership import MemberChange, MemberRecord
from replikv.transport.base import ORIGIN, PROTOCOL_MAX, Hello
from replikv.transport.tls import HOST, HOST_CERTIFICATE

__all__ = [
    "Description",
    "InitialMember",
    "LastCommit",
    "LogEnd",
    "LogState",
    "MemberKind",
    "RecoveryMark",
    "RestoreMark",
    "VoteLease",
]

DECODED_MAX: Final = 256
"""How many recently decoded descriptions are kept. This exceeds the number of members."""

_TRANSIENT: Final = "~"
_ANNOUNCEMENT: Final = "says:"
_LEAVING: Final = "leaving:"
_FORMER: Final = "former"
_NUMBER: Final = "([0-9]{1,19})"
_RESTORE: Final = "backup ([0-9]{1,12}) ([0-9]{1,12}) ([01]) ([01])"


class MemberKind(enum.Enum):
    """What a member's data survives. Each value is the pair of :attr:`is_volatile` and :attr:`is_ephemeral`."""

    DURABLE = False, False
    """A member with a data directory, on a host that is expected to come back."""
    EPHEMERAL = False, True
    """A member whose data directory survives a restart of its process, but not the deletion of its pod."""
    VOLATILE = True, False
    """An in-memory member, such as a worker. It may come back under the same node id, but without its data."""
    VOLATILE_EPHEMERAL = True, True
    """An in-memory member in a pod."""

    @property
    def is_volatile(self) -> bool:
        """Whether the member keeps its data in memory."""
        return self.value[0]

    @property
    def is_ephemeral(self) -> bool:
        """Whether silence from the member is more likely to mean a deleted pod than a restart."""
        return self.value[1]

    @property
    def is_durable(self) -> bool:
        """Whether the member is expected to come back with its data after it stops."""
        return self is MemberKind.DURABLE


class VoteLease(NamedTuple):
    """How long a member refuses to vote after responding to a leader. That may be one tick less than the timeout."""

    election_ticks: int
    tick_s: float


class RecoveryMark(NamedTuple):
    """The index at which a quorum recovery restarted the log, and when."""

    log_index: int = 0
    unix_time: int = 0


class RestoreMark(NamedTuple):
    """When the cluster was restored from a backup location, and what was known about the backup."""

    unix_time: int
    age_s: int
    is_final: bool
    is_shared: bool


class InitialMember(NamedTuple):
    """One of the members that bootstrap a cluster with ``expect=``."""

    node_id: str
    address: str
    incarnation: str


class LogEnd(NamedTuple):
    """The last entry of a log. The greater of two belongs to the more up-to-date log (paper 5.4.1)."""

    term: int
    log_index: int


class LastCommit(NamedTuple):
    """The last entry that a peer knows to be committed."""

    log_index: int
    term: int


class LogState(NamedTuple):
    """What the survivors of a quorum loss need to know about each other's logs."""

    last_term: int
    last_index: int
    commit: int
    term: int


class _Attribute(NamedTuple):
    """How a field is encoded. A field that has its default value is left out, and ``parse`` never raises."""

    name: str
    parse: Callable[[str], Any]
    format: Callable[[Any], str] = str


def _text(name: str) -> _Attribute:
    return _Attribute(name, str)


def _flag(name: str, text: str = "yes") -> _Attribute:
    """Return an attribute whose presence means true, whatever its value."""
    return _Attribute(name, lambda _: True, lambda _: text)


def _matching(name: str, pattern: str, build: Callable[..., Any], template: str, invalid: object = None) -> _Attribute:
    """Return an attribute whose value is built from the pattern's groups, or is ``invalid`` if it does not match."""

    def parse(text: str) -> Any:
        return build(*match.groups()) if (match := re.fullmatch(pattern, text)) else invalid

    return _Attribute(name, parse, template.format)


def _number(name: str, digits_max: int, invalid: int | None = None) -> _Attribute:
    return _matching(name, f"([0-9]{{1,{digits_max}}})", int, "{}", invalid)


def _numbers(name: str, kind: Callable[..., Any], count: int, invalid: object = None) -> _Attribute:
    template = " ".join(f"{{0[{index}]}}" for index in range(count))
    return _matching(name, " ".join([_NUMBER] * count), lambda *words: kind(*map(int, words)), template, invalid)


def _initial_members(text: str) -> tuple[InitialMember, ...]:
    lines = (line.split("\t") for line in text.split("\n"))
    return tuple(InitialMember(*words) for words in lines if len(words) == 3)


_STORAGE: Final = _Attribute("storage", lambda text: text == "memory", lambda _: "memory")
_RECOVERS: Final = _matching("recovers", r"([0-9]+\.[0-9]+)", float, "{:.3f}")
_FOUNDERS: Final = _Attribute("founders", _initial_members, lambda members: "\n".join(map("\t".join, members)))
_LEASE: Final = _matching(
    "lease",
    _NUMBER + r" ([0-9]+(?:\.[0-9]+)?(?:e[-+][0-9]+)?)",
    lambda ticks, tick_s: VoteLease(int(ticks), float(tick_s)),
    "{0.election_ticks} {0.tick_s:g}",
    invalid=VoteLease(0, 0.0),  # which matches no peer's lease
)
# In the stored format, the next two fields share an attribute, and so do the two after them.
_PERMANENT: Final = _Attribute("learner", lambda text: not text.startswith(_LEAVING), lambda _: "always")
_LEAVING_RUN: Final = _matching("learner", f"(?s){_LEAVING}(.*)", str, _LEAVING + "{}")
_RESTORED: Final = _matching(
    "recovered",
    _RESTORE,
    lambda time, age_s, final, shared: RestoreMark(int(time), int(age_s), final == "1", shared == "1"),
    "backup {0.unix_time} {0.age_s} {0.is_final:d} {0.is_shared:d}",
)
_ANY_RECOVERY: Final = _numbers("recovered", RecoveryMark, 2, invalid=RecoveryMark())
_RECOVERED: Final = _ANY_RECOVERY._replace(
    parse=lambda text: None if _RESTORED.parse(text) else _ANY_RECOVERY.parse(text)
)


class _Scope(enum.Enum):
    GRANTED = enum.auto()
    """Set by the cluster rather than by the member, so a leader keeps it when it records the member's hello."""
    UNRECORDED = enum.auto()
    """Never stored in the membership, although its name lacks the transient prefix. A new field uses the prefix."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Description:
    """A member, as described by a hello, a join request or its record in the membership.

    A record keeps what its member last sent, perhaps with an old release, so any field may have its default value.
    """

    # -- reported by the member, and recorded by the leader ------------------------------------------------------------

    release: Annotated[str, _text("version")] = ""
    """The member's replikv version (see ``releases.py``)."""
    command_version: Annotated[int, _number("commands", 9, invalid=0)] = 0
    """The highest replikv command version that the member supports."""
    machine_version: Annotated[int, _number("machine", 9, invalid=0)] = 0
    """The version of the member's StateMachine, or 0 if it has none."""
    marks_registrations: Annotated[bool, _flag("marks")] = False
    """Whether it marks the leases of its service registrations, which 0.7.0 does not (see ``services/drains.py``)."""
    cluster_name: Annotated[str | None, _text("cluster")] = None
    """``settings.cluster_name``, if set. Restarting without a name keeps the recorded name."""
    origin: Annotated[str | None, _text(ORIGIN)] = None
    """The cluster's unique id (see ``admission.py``). A member sends an empty string until it learns it."""
    zone: Annotated[str, _text("zone")] = ""
    """``settings.zone``."""
    host: Annotated[str | None, _text(HOST)] = None
    """For a worker or a guest, the node id of its host."""
    is_volatile: Annotated[bool, _STORAGE] = False
    """Whether the member keeps its data in memory."""
    is_ephemeral: Annotated[bool, _flag("ephemeral")] = False
    """Whether the member is lost for good when its host goes away, even if it has a disk."""
    has_backup: Annotated[bool, _flag("backup")] = False
    """Whether the member has a backup location."""
    needs_second_copy: Annotated[bool, _flag("copies", "2")] = False
    """Whether two pods must store each write, as with ``expect`` above 1 (see ``copies.py``)."""
    recovers_after_s: Annotated[float | None, _RECOVERS] = None
    """How long the member waits without a leader before it takes part in quorum recovery, if it ever does."""
    vote_lease: Annotated[VoteLease | None, _LEASE] = None
    """The member's vote lease, if ``settings.lease_reads`` is on."""
    value_bytes_max: Annotated[int | None, _number("value", 19)] = None
    """The size of the largest value that can be put through the member (see ``network/sizes.py``)."""
    entry_bytes_max: Annotated[int | None, _number("entry", 19)] = None
    """The size of the largest entry that the member can send as the leader."""
    frame_bytes_max: Annotated[int | None, _number("frame", 19)] = None
    """The size of the largest frame that the member accepts."""
    announcements: frozenset[str] = frozenset()
    """What the member has announced at run time (see ``announcements.py``). Each is an attribute of its own."""

    # -- recorded by the cluster ---------------------------------------------------------------------------------------

    is_permanent_learner: Annotated[bool, _PERMANENT, _Scope.GRANTED] = False
    """Whether the member remains a learner, even across restarts."""
    leaving_run: Annotated[str | None, _LEAVING_RUN, _Scope.GRANTED] = None
    """While the member is shutting down, the ``run`` of its process. The leader drops this once another run connects.
    It excludes ``is_permanent_learner``."""
    restore: Annotated[RestoreMark | None, _RESTORED, _Scope.GRANTED] = None
    """Set on the member that restored the cluster from its backup location."""
    recovery: Annotated[RecoveryMark | None, _RECOVERED, _Scope.GRANTED] = None
    """Set on each survivor of a quorum recovery. It excludes ``restore``."""
    restoring_voters: Annotated[int | None, _number("restoring", 9, invalid=1), _Scope.GRANTED] = None
    """The number of initial voters, on the member that has restored a backup for them. The cluster accepts no writes
    while this is set (see ``restoring.py``)."""
    is_silent: Annotated[bool, _flag("silent")] = False
    """In a change that removes the member, whether the reason is that it was unreachable."""

    # -- only in join requests and hellos ------------------------------------------------------------------------------

    may_replace: Annotated[bool, _flag("replaces"), _Scope.UNRECORDED] = False
    """Whether a joining peer may replace a member that has the same node id and lost its disk."""
    succeeds: Annotated[str | None, _text("succeeds"), _Scope.UNRECORDED] = None
    """A joining peer's previous incarnation, which the peer may replace. Without ``may_replace``, that incarnation
    never voted. With it, the incarnation was a member's, and its data is outdated."""
    previous_incarnation: Annotated[str, _text(_FORMER), _Scope.UNRECORDED] = ""
    """In a join request, an incarnation that the membership must record for the request to be valid."""
    worker_of: Annotated[str, _text("worker-of"), _Scope.UNRECORDED] = ""
    """The peer that a joining worker asks for a snapshot by reference (see ``snapshots/references.py``)."""
    replays: Annotated[bool, _flag("replays"), _Scope.UNRECORDED] = False
    """Whether that worker will apply the reference's commands to its own StateMachine."""
    run: Annotated[str, _text("run"), _Scope.UNRECORDED] = ""
    """A random id that distinguishes successive processes using one ephemeral directory."""
    is_empty: Annotated[bool, _flag("empty"), _Scope.UNRECORDED] = False
    """Whether the peer has never voted and has no log."""
    partner: Annotated[str, _text("partner"), _Scope.UNRECORDED] = ""
    """If the peer is one of two voters, the other voter's incarnation (see ``disk_rollback.py``)."""
    view: Annotated[str | None, _text("view"), _Scope.UNRECORDED] = None
    """During a bootstrap with ``expect=``, a hash of the processes that the peer has discovered (see ``expect.py``)."""
    initial_members: Annotated[tuple[InitialMember, ...], _FOUNDERS, _Scope.UNRECORDED] = ()
    """The initial members for ``expect=``, until all of them have connected (see ``initial_members.py``)."""
    has_host_certificate: Annotated[bool, _flag(HOST_CERTIFICATE), _Scope.UNRECORDED] = False
    """Whether the peer's certificate names only its host. The receiver's transport sets this."""

    # -- only in hellos ------------------------------------------------------------------------------------------------

    protocol: Annotated[int, _number("~protocol", 9, invalid=1)] = 1
    """The highest protocol version that the sender speaks. :meth:`for_hello` sets this, because a transport may not
    deliver ``Hello.protocol_max``."""
    is_catching_up: Annotated[bool, _flag("~catching-up")] = False
    """Whether the peer may still be missing acknowledged writes."""
    is_disk_full: Annotated[bool, _flag("~disk-full")] = False
    """Whether the peer's log is waiting for disk space (see ``full_disks.py``)."""
    stopped_at: Annotated[LogEnd | None, _numbers("~stopping", LogEnd, 2)] = None
    """The stop notice of a voter that is shutting down and accepts no more entries (see ``shutdown.py``)."""
    is_beside_unsupported: Annotated[bool, _flag("~beside-unsupported")] = False
    """Whether the peer is empty, and knows of a member with data and an unsupported release (see ``static.py``)."""
    stranded: Annotated[LogState | None, _numbers("~stranded", LogState, 4)] = None
    """The peer's log, once the peer is ready for quorum recovery (see ``quorum_recovery.py``)."""
    holds_lease: Annotated[bool, _flag("~holds-lease")] = False
    """Whether the peer is a worker that may still rely on a lease, which a quorum recovery would revoke."""
    is_rejoining: Annotated[bool, _flag("~rejoins")] = False
    """Whether the peer is rejoining, but still responds under its previous incarnation."""
    last_commit: Annotated[LastCommit | None, _numbers("~commit", LastCommit, 2)] = None
    """Sent by a rejoining peer, which may be the only one to know that its removal was committed."""

    verbatim: Mapping[str, str] = frozendict()
    """The attributes that the fields do not reproduce, because they are unknown or have an unusual value. Each is
    encoded as it is, unless its field has been changed."""

    @functools.cached_property
    def kind(self) -> MemberKind:
        """The member's kind. A member that has not reported anything counts as durable."""
        return MemberKind((self.is_volatile, self.is_ephemeral))

    @functools.cached_property
    def may_vote(self) -> bool:
        """Whether the member may be promoted, meaning that it is neither a permanent learner nor shutting down."""
        return not self.is_permanent_learner and self.leaving_run is None

    @property
    def is_up_to_date(self) -> bool:
        """Whether the peer has every acknowledged write, and can store more. A host's workers poll for this."""
        return not (self.is_catching_up or self.is_disk_full or self.stopped_at or self.is_beside_unsupported)

    @functools.cached_property
    def is_blank(self) -> bool:
        """Whether nothing at all is known about the member."""
        return not self._attributes

    @functools.cached_property
    def has_reported(self) -> bool:
        """Whether any of this came from the member itself. Nothing does until it first connects."""
        return not _GRANTED.issuperset(self._attributes)

    @functools.cached_property
    def recordable(self) -> Description:
        """The part of a hello or join request that is stored in the membership."""
        return _decode(tuple(item for item in self.encode().items() if item[0] not in _UNRECORDED))

    @functools.cached_property
    def granted(self) -> Description:
        """The part of a record that the cluster has set, rather than the member."""
        return _decode(tuple(item for item in self._attributes.items() if item[0] in _GRANTED))

    def __or__(self, other: Description) -> Description:
        """Combine two descriptions, without their transient fields. Where both say something, ``other`` wins."""
        return _decode(tuple((self.encode() | other.encode()).items()))

    @staticmethod
    def decode(attributes: Mapping[str, str]) -> Description:
        """Decode the attributes of a join request, record or change. Transient attributes are ignored."""
        return _decode(tuple(_lasting(attributes)))

    @staticmethod
    def of(record: MemberRecord) -> Description:
        """Return what the membership says about a member. Each record is decoded only once."""
        return record.parsed or record.parse(Description.decode)

    @staticmethod
    def of_change(change: MemberChange) -> Description:
        """Return what a membership change says about its member."""
        return Description.decode(change.attributes or {})

    @staticmethod
    def of_hello(hello: Hello) -> Description:
        """Return what a hello says about its sender."""
        return _decode_hello(tuple(hello.attributes.items()))

    def encode(self) -> dict[str, str]:
        """Return the attributes for a join request, record or change. Transient fields are left out."""
        return dict(self._lasting_attributes)

    def for_hello(self) -> dict[str, str]:
        """Return the attributes for a hello."""
        return version1.downgrade({**self._attributes, "~protocol": str(PROTOCOL_MAX)})

    @functools.cached_property
    def _lasting_attributes(self) -> Mapping[str, str]:
        return dict(_lasting(self._attributes))

    @functools.cached_property
    def _attributes(self) -> Mapping[str, str]:
        attributes = {_ANNOUNCEMENT + each: "yes" for each in sorted(self.announcements)}
        for field, default, attribute in _FIELDS:
            if (value := getattr(self, field)) != default:
                attributes[attribute.name] = attribute.format(value)
        for name, text in self.verbatim.items():
            is_withdrawn = name.startswith(_ANNOUNCEMENT) and name not in attributes
            if not is_withdrawn and all(getattr(self, field) == parse(text) for field, parse in _PARSERS.get(name, ())):
                attributes[name] = text
        return attributes


# The codec's tables, which are derived from the annotations above.
_NOTES: Final[Mapping[str, tuple[Any, ...]]] = {
    field.name: get_args(field.type)[1:]
    for field in dataclasses.fields(Description)
    if get_origin(field.type) is Annotated
}
_FIELDS: Final = [(field, getattr(Description, field), notes[0]) for field, notes in _NOTES.items()]
_PARSERS: Final = {
    name: [(field, attribute.parse) for field, _, attribute in _FIELDS if attribute.name == name]
    for name in (attribute.name for _, _, attribute in _FIELDS)
}
_GRANTED: Final = frozenset(notes[0].name for notes in _NOTES.values() if _Scope.GRANTED in notes)
_UNRECORDED: Final = version1.PACKED | {notes[0].name for notes in _NOTES.values() if _Scope.UNRECORDED in notes}


def _lasting(attributes: Mapping[str, str]) -> Iterable[tuple[str, str]]:
    return [item for item in attributes.items() if not item[0].startswith(_TRANSIENT)]


@functools.lru_cache(DECODED_MAX)
def _decode(items: tuple[tuple[str, str], ...]) -> Description:
    announcements = frozenset(name.removeprefix(_ANNOUNCEMENT) for name, _ in items if name.startswith(_ANNOUNCEMENT))
    fields = {field: parse(text) for name, text in items for field, parse in _PARSERS.get(name, ())}
    known = Description(**fields, announcements=announcements)
    verbatim = frozendict((name, text) for name, text in items if known._attributes.get(name) != text)
    return dataclasses.replace(known, verbatim=verbatim) if verbatim else known


@functools.lru_cache(DECODED_MAX)
def _decode_hello(items: tuple[tuple[str, str], ...]) -> Description:
    attributes = dict(items)
    if not any(name.startswith(_TRANSIENT) for name in attributes):
        if transient := _unfold(attributes.get(_FORMER, "")):
            del attributes[_FORMER]
        attributes = version1.upgrade(attributes, transient)
    return _decode(tuple(attributes.items()))


def _unfold(text: str) -> dict[str, str]:
    """Return the transient attributes in a JSON object, or none if the text is anything else.

    A peer that also speaks version 1 sends them in this form. The next release has to read this release's hellos, so
    this is a part of version 2.
    """
    try:
        folded = json.loads(text)
    except ValueError, RecursionError:
        return {}
    items = folded.items() if isinstance(folded, dict) else ()
    return {name: value for name, value in items if name.startswith(_TRANSIENT) and isinstance(value, str)}
