"""Keeps a cluster's bound settings objects in sync with the current replica. Bindings survive a cluster restart.

A bound object is updated in the same driver iteration that applies the change, before any task runs. It is therefore
already up to date when ``put`` returns, and when a watch or callback receives the change. As a consequence, the class's
validators run inside that iteration.
"""

import contextlib
import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import trio

from replikv.errors import ClusterClosedError, ConfigurationError, SchemaError
from replikv.live_settings.attribution import Attribution, current_attribution
from replikv.live_settings.binding import Binding, Values
from replikv.live_settings.collected import AllSecrets
from replikv.live_settings.copies import LastValidCopies
from replikv.live_settings.effective import EffectiveValues
from replikv.live_settings.findings import Finding, unknown_key, value_findings
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.listing import displayed
from replikv.live_settings.recorder import Recorder
from replikv.live_settings.rewriting import Rewriter
from replikv.live_settings.secrecy import Secrecy, SecrecyScan, secrecy_of
from replikv.live_settings.upkeep import SecrecyUpkeep
from replikv.live_settings.writes import branches_of, writes_of
from replikv.machine.commands import Operation
from replikv.machine.envelope import CommandKind
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import LAST_VALID_PREFIX, RESERVED_PREFIX
from replikv.machine.txn import RawTxn
from replikv.masking import error_text, redact, redactor
from replikv.peer.replicator import Propose, Replicator
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread

__all__ = ["Bindings"]

UNKNOWN_MAX: Final = 10
"""The maximum number of unknown keys to report per prefix. A key is unknown if it does not match any field."""

REVISIONS_APART_MAX: Final = 100
"""How many revisions :meth:`Bindings.knows_secrets_of` searches. It is called for every refused command."""

_IGNORED: Final = "It is ignored, and the rest of the value is in effect: put the value without it"

_DELETING_RANGES: Final = frozenset(map(int, (Operation.DELETE_PREFIX, Operation.TRANSACT, Operation.REVOKE)))
"""The operations that can change a setting without naming its prefix."""


class Bindings:
    """The settings objects bound to a Cluster.

    If ``of`` is given, this instance shares the bindings of another Cluster in the same process. Puts are validated
    against those bindings, but only the other Cluster updates the objects.
    """

    def __init__(self, of: Bindings | None = None) -> None:
        self._index: BindingIndex = BindingIndex() if of is None else of._index
        self._all = self._index.all
        self._secrets: AllSecrets = AllSecrets() if of is None else of._secrets
        self._owner = of
        self._effective_values: dict[Binding, EffectiveValues] = {}
        self._log = get_logger("settings")
        self._problems: dict[Binding, list[str]] = {} if of is None else of._problems
        self._notices: dict[Binding, list[str]] = {} if of is None else of._notices
        # -- state of the current run --
        self._replicator: Replicator | None = None
        self._thread: LoopThread | None = None
        self._copies: LastValidCopies
        self._upkeep: SecrecyUpkeep
        self.recorder: Recorder
        # The keyspace, revision and number of bindings at the last look for changes.
        self._keyspace: Keyspace | None = None
        self._revision = 0
        self._count = 0
        # The bindings whose keys have changed since their effective values were read.
        self._stale: dict[Binding, None] = {}
        # The messages about each binding's unknown keys. An entry is removed when its prefix has to be scanned again.
        self._unknown_keys: dict[Binding, list[str]] = {}
        self._changed = trio.Event()

    def __iter__(self) -> Iterator[Binding]:
        return iter(list(self._all))

    def __len__(self) -> int:
        return len(self._all)

    def add(
        self,
        prefix: str,
        settings: object,
        fields: Iterable[str] | None = None,
        prepare: Callable[[Binding], object] = lambda _: None,
    ) -> Binding:
        """Implement :meth:`Cluster.bind`. ``prepare`` gets a new binding before the peer's thread can update it."""
        bound = self._index.by_object_id.get(id(settings))
        if bound is None:
            bound = Binding(prefix, settings, fields)
            bound.collected.join(self._secrets)
            prepare(bound)
            self._index.add(bound)
            if reason := bound.limitations():
                self._log.warning("a settings class is only partly live", reason=reason)
        elif bound.prefix != prefix:
            raise ConfigurationError(f"this object is already bound to {bound.prefix!r}: bind another {bound.name}")
        elif bound.paths != bound.select(fields):
            raise ConfigurationError("this object is already bound with other fields: list all of them in one call")
        # If the cluster is closed or the process has forked, the object is populated when the cluster next starts.
        self.call_in_loop(self._follow)
        return bound

    def call_in_loop(self, function: Callable[[], object]) -> bool:
        """Call a function in the thread that updates the objects. If there is none, only return False."""
        replicator, thread = self._replicator, self._thread
        if replicator is not None and thread is not None:
            with contextlib.suppress(ClusterClosedError):
                thread.call(function, replicator.settings.request_timeout_s)
                return True
        return False

    def next_change(self) -> trio.Event:
        """Return an event that is set once any object may have new values. Use it in the peer's event loop."""
        return self._changed

    def reset(self) -> None:
        """Forget the last run, and restore every object's original values. The cluster must not be running."""
        self._replicator = self._thread = self._keyspace = None
        self._effective_values.clear()
        self._problems.clear()
        self._notices.clear()
        for binding in self._all:
            binding.reset()

    def attach(self, replicator: Replicator) -> Propose:
        """Start tracking the replica. This is called each time the cluster starts.

        Returns a ``propose`` function that validates each command before proposing it.
        """
        self._copies = LastValidCopies(replicator)
        self._upkeep = upkeep = SecrecyUpkeep(replicator, self._index)
        self._thread, self._replicator, self._keyspace = LoopThread(), replicator, None
        self._changed = trio.Event()  # after a fork, the old one has the parent's waiters
        self.recorder = recorder = Recorder(replicator, self.secrecy)
        replicator.add_listener(self._follow)
        self._follow()
        bindings, propose, origin = self._all, replicator.propose, current_attribution.get

        def checked(kind: int, payload: bytes, deadline: float | None = None) -> Awaitable[bytes]:
            if bindings and self.may_concern(payload):
                replicator.check_open()
                replicator.check_thread()
                branches = [*filter(None, writes_of(payload, replicator.replica.keyspace, self._index.fields_in))]
                return rewriter.propose(payload, branches, deadline)
            if origin() is None and not (bindings and payload[0] in _DELETING_RANGES):
                return propose(kind, payload, deadline)
            return recorder.attribute(partial(propose, kind, payload, deadline), payload, origin())

        def send(branches: Sequence[Values], payload: bytes, deadline: float | None) -> Awaitable[bytes]:
            for writes in branches:
                self.check(writes)
            if prefixes := upkeep.undeclared(key for writes in branches for key in writes):
                return declare_first(prefixes, payload, deadline, origin())
            if len(branches) == 1 and deadline is None:
                return recorder.propose(payload, branches[0], self._index.fields_among(branches[0]), origin())
            return recorder.attribute(partial(propose, CommandKind.MAP, payload, deadline), payload, origin())

        async def declare_first(
            prefixes: list[str], payload: bytes, deadline: float | None, author: Attribution | None
        ) -> bytes:
            deadline = deadline or trio.current_time() + replicator.settings.request_timeout_s
            await upkeep.declare(prefixes, deadline)
            return await recorder.attribute(partial(propose, CommandKind.MAP, payload, deadline), payload, author)

        rewriter = Rewriter(replicator, self._index.fields, self.with_field, self.secrecy, send)
        return checked

    def may_concern(self, payload: bytes) -> bool:
        """Return whether the command's bytes may contain a bound prefix. This is cheaper than decoding the command."""
        return bool(self._all) and self._index.may_occur_in(payload)

    def check(self, writes: Values, *, deletions: bool = False) -> None:
        """Raise SchemaError if any of the values would not take effect.

        A write that consists only of deletions is always allowed, unless ``deletions`` asks to check those, too.
        """
        for key, data in writes.items():
            if data is not None:
                self._check_is_known(key)
        for effective, changes in self.by_binding(writes).items():
            if deletions or any(changes.values()):
                effective.check(changes)

    def _check_is_known(self, key: str) -> None:
        if reason := self.unknown(key):
            raise SchemaError(reason, key, "", None)

    def above(self, key: str) -> list[Binding]:
        """Return the bindings whose prefix the key starts with. This method is thread-safe."""
        return self._index.above(key)

    def plain_value(self, key: str) -> Any:
        """Return a live field's value as plain data, or None if it is a secret or does not exist. Thread-safe."""
        binding = next(iter(self._index.with_field(key)), None)
        if binding is None or binding.hides(key):
            return None
        return displayed(binding.value_at(binding.paths[key]), is_masked=False)

    def with_field(self, key: str) -> list[EffectiveValues]:
        """Return the current values of the bindings with this field. Raise SchemaError if the key is misspelled."""
        self._check_is_known(key)
        self.refresh()
        return self._effective_for(key)

    def branches_of(self, txn: RawTxn) -> Iterator[Values]:
        """Iterate over the writes of each branch of a transaction."""
        return branches_of(txn, {}, self._index.fields_in)

    def by_binding(self, writes: Values) -> dict[EffectiveValues, dict[str, bytes | None]]:
        """Map the current values of each binding that the writes affect to its share of them."""
        self.refresh()
        found: dict[EffectiveValues, dict[str, bytes | None]] = {}
        for key, data in writes.items():
            for effective in self._effective_for(key):
                found.setdefault(effective, {})[key] = data
        return found

    def _effective_for(self, key: str) -> list[EffectiveValues]:
        """Return the values of the bindings with this field, except for any that another thread is still adding."""
        return [self._effective_values[each] for each in self._index.with_field(key) if each in self._effective_values]

    def secrecy(self, key: str) -> Secrecy:
        """Implement :func:`secrecy_of` for this replica. Call this in the peer's event loop."""
        return secrecy_of(self._index, self._current_keyspace(), key)

    def secrecy_scan(self) -> SecrecyScan:
        """Return a faster form of :meth:`secrecy` for the keys of one listing."""
        return SecrecyScan(self._index, self._current_keyspace)

    def _current_keyspace(self) -> Keyspace:
        return Keyspace() if self._replicator is None else self._replicator.replica.keyspace

    def as_written(self, key: str, value: Any, literal: Any) -> Any:
        """Return a value from a file, with the text of its literals wherever the key's field takes text."""
        binding = next((each for each in self._index.above(key) if key in each.fields), None)
        return value if binding is None else binding.as_written(key, value, literal)

    def effective_values(self) -> list[EffectiveValues]:
        """Return the values that are in effect for each binding, according to this replica."""
        self.refresh()
        return list(self._effective_values.values())

    def redact(self, error: BaseException | str) -> str:
        """Return an error as text without these bindings' secrets. See :func:`error_text`. Thread-safe."""
        return error_text(error, self._secrets)

    def knows_secrets_of(self, keyspace: Keyspace) -> bool:
        """Return whether the objects have the settings that a replica has, so that :meth:`redact` masks its secrets.

        They may not, if that replica is in the middle of a batch of commands, or belongs to the host's peer. Call this
        in the peer's event loop, once the objects' cluster is running.
        """
        owner = self._owner or self
        if not self._all:
            return True
        if owner._keyspace is None or owner._count < len(self._all):
            return False
        ahead = keyspace if keyspace.revision > owner._revision else owner._keyspace
        since = min(keyspace.revision, owner._revision)
        if since < max(ahead.floor, ahead.revision - REVISIONS_APART_MAX):
            return False
        return not any(change[0] in self._index.fields for _, made in ahead.changes_since(since) for change in made)

    def redactor(self) -> Callable[[str], str]:
        """Return a function that replaces the secrets that are known now, and is fast enough for many texts."""
        return redactor([secret for binding in self for secret in binding.known_secrets()])

    def describe(self) -> list[dict[str, object]]:
        """Describe each binding for the control socket."""
        made = {effective.binding: effective.made for effective in self.effective_values()}
        return [
            {"prefix": one.prefix, "keys": [*one.paths], "secrets": [*one.secrets], "spellings": one.spellings}
            | {"credentials": one.credentials.fields, "not_secret": one.credentials.not_secret}
            | {"overwritten": [*one.overwritten(made.get(one, one.first))]}
            | {"unions": [key for key in one.paths if one.fields[key].is_union]}
            | {"optional": [key for key, each in one.fields.items() if each.may_hold_object and each.initial is None]}
            for one in self._all
        ]

    def problems(self) -> list[str]:
        """Return a message for each key or part of an object that is not in effect. This method is thread-safe."""
        found = [problem for problems in list(self._problems.values()) for problem in problems]
        return [*found, *filter(None, (binding.limitations() for binding in self))]

    def notices(self) -> list[str]:
        """Return a message for each finding that may be harmless. This method is thread-safe."""
        return [notice for notices in list(self._notices.values()) for notice in notices] + self.assignments()

    def assignments(self) -> list[str]:
        """Return a message for each live field that the application has assigned to. This method is thread-safe."""
        return [message for binding in self for message in binding.assignments(self._index.by_object_id)]

    def _follow(self) -> None:
        """React to newly applied commands. A Cluster that does not update the objects reads them only on demand."""
        if self._all and self._owner is None:
            self.refresh()
        else:
            self._notice_changes()

    def _notice_changes(self) -> None:
        """Find the bindings whose keys have changed, and pass them on to the recorder."""
        if self._replicator is None or not (self._all or self.recorder.has_authors):
            return
        keyspace, since = self._replicator.replica.keyspace, self._revision
        is_reloaded = keyspace is not self._keyspace
        if is_reloaded or since < keyspace.floor:  # anything may have changed
            self._count = 0
            self._unknown_keys.clear()
        keys = {change[0]: None for _, made in keyspace.changes_since(since) for change in made} if self._count else {}
        changed = dict.fromkeys(self._changed_by(keyspace, keys))
        settings = self._index.fields_among(keys)
        added = self._all[self._count :]
        self._keyspace, self._revision, self._count = keyspace, keyspace.revision, self._count + len(added)
        for binding in added:
            changed[binding] = None
            settings += binding.paths
            # The new binding may know a key that another one has reported.
            for other in itertools.chain.from_iterable(map(self._index.above, binding.fields)):
                if self._unknown_keys.get(other):
                    self._scan_again(other)
        self._stale |= changed
        self._upkeep.observe(added, keys)
        self.recorder.observe(settings, since, is_reloaded=is_reloaded)

    def _changed_by(self, keyspace: Keyspace, keys: Iterable[str]) -> Iterator[Binding]:
        """Yield the binding of each field among the changed keys, and mark as stale those that other keys affect."""
        for key in keys:
            if key in self._index.fields:
                yield from self._index.with_field(key)
            elif key.startswith(LAST_VALID_PREFIX):
                for effective in self._effective_for(key.removeprefix(LAST_VALID_PREFIX)):
                    self._copies.track(effective)
                    if effective.binding not in self._stale and effective.has_other_copies(keyspace):
                        self._stale[effective.binding] = None
            elif RESERVED_PREFIX not in key:
                for binding in self._index.above(key):
                    self._scan_again(binding)

    def _scan_again(self, binding: Binding) -> None:
        self._unknown_keys.pop(binding, None)
        self._stale[binding] = None

    def refresh(self) -> None:
        """Reload each binding whose keys have changed."""
        self._notice_changes()
        if not self._stale or (keyspace := self._keyspace) is None:
            return
        stale, self._stale = self._stale, {}
        for binding in stale:
            if binding not in self._effective_values:
                self._effective_values[binding] = EffectiveValues(binding)
            effective = self._effective_values[binding]
            if self._owner is None:
                effective.undo_assignments(keyspace, self._index.by_object_id)
            elif binding in self._owner._effective_values:
                effective.resume_from(self._owner._effective_values[binding])
            effective.read(keyspace)
            self._mask_former_secrets(effective)
            if self._owner is None:
                binding.show(effective.made)
                findings = list(value_findings(effective))
                self._report(binding, list(self._problems_of(findings, effective, keyspace)))
                self._notices[binding] = [
                    f"{one.reason}. {_IGNORED}" for one in findings if one.kind == "dropped entry"
                ]
                self._copies.track(effective)
        if self._owner is None:
            self._copies.update()
        self.signal_change()

    def _mask_former_secrets(self, effective: EffectiveValues) -> None:
        """Redact the reasons for rejected values. A class masks its own secrets, but not those of another release."""
        for key, reason in effective.refused.items():
            stored, secrecy = effective.stored(key), self.secrecy(key)
            if stored is not None and secrecy.hides() and not secrecy.is_own_secret:
                subject, separator, text = reason.partition(": ")
                effective.refused[key] = subject + separator + redact(text, [stored.plain])

    def signal_change(self) -> None:
        """Set the event that :meth:`next_change` has returned. Call this in the peer's event loop."""
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    def _report(self, binding: Binding, problems: list[str]) -> None:
        for problem in problems:
            if problem not in self._problems.get(binding, ()):
                self._log.error("a setting is not in effect", reason=problem)
        self._problems[binding] = problems

    def _problems_of(self, findings: list[Finding], effective: EffectiveValues, keyspace: Keyspace) -> Iterator[str]:
        for kind, key, reason in findings:
            if kind == "rejected":
                what = "The stored value" if key in keyspace else "The deletion"
                stays = "the last valid value" if effective.used(key) else "this process's initial value"
                yield f"{reason}. {what} is not in effect, and {stays} is kept: put a valid value"
            elif kind == "computed":
                yield f"{reason}: delete it"
            elif kind == "unknown entry":
                yield f"{reason}. {_IGNORED}"
        if (binding := effective.binding) not in self._unknown_keys:
            keys = itertools.islice(keyspace.iterate_keys(binding.range), len(self._index.fields) + UNKNOWN_MAX)
            self._unknown_keys[binding] = list(itertools.islice(filter(None, map(self.unknown, keys)), UNKNOWN_MAX))
        yield from self._unknown_keys[binding]

    def unknown(self, key: str) -> str | None:
        """Return an error message if the key is under a bound prefix but matches no live field, or None."""
        return unknown_key(self._index, key)
