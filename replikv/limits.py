"""A storage for Flask-Limiter, slowapi and other users of ``limits``. It requires the ``limits`` extra.

Importing this module registers the URI ``replikv://``.
"""

import hashlib
import itertools
import math
import struct
import time
from dataclasses import dataclass
from typing import ClassVar, Final

from replikv import Compare, ConfigurationError, Delete, QuotaExceededError, ReplikvError, Store, aio, blocking
from replikv.blocking.bounded import BoundedAccess
from replikv.machine.leases import TTL_MS_MAX
from replikv.machine.reserved_keys import LIMITS_PREFIX
from replikv.store.lowlevel.runs import settings_of
from replikv.store.lowlevel.writes import operations_max, ttl_min_s

try:
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
except ImportError as exc:
    raise ModuleNotFoundError(
        "the storage needs the package limits: pip install 'replikv[limits]'", name=exc.name
    ) from exc

__all__ = ["ReplikvStorage"]

PREFIX: Final = LIMITS_PREFIX + "1/"
"""The number is that of the format (see docs/format.md)."""

SECOND_US: Final = 1_000_000
COUNT_MAX: Final = 1 << 62

STEPS: Final = 100
"""A moving window with this many groups rounds their times up to this fraction of its length. That keeps a value below
4,300 digits, the most that Python converts to text."""

CONFLICTS_MAX: Final = 8
"""After this many conflicts, a hit joins even an older group, which hosts with slower clocks must be keeping busy."""

SWEPT_KEYS: Final = 8
"""How many keys are examined for expiry whenever a key without a TTL is created."""

_HEADER: Final = struct.Struct("<QQQ")
_GROUP: Final = struct.Struct("<QQ")

type _Groups = dict[int, int]
"""Maps the Unix time in microseconds at which some hits stop counting to their total cost."""


class ReplikvStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """Counts requests across all workers and hosts, with any of the three strategies of ``limits``.

    ::

        limiter = Limiter(key_func, storage_uri="replikv://", storage_options={"cluster": cluster})

    Both libraries annotate ``storage_options`` too narrowly, so a type checker needs ``# type: ignore`` there.

    With ``sliding-window-counter`` or ``moving-window``, a refusal costs only a local read, whereas the default
    ``fixed-window`` writes for every request. A moving window needs extra writes when requests compete for one key, so
    avoid it for a limit that all clients share. slowapi blocks its event loop during a write, as it does with Redis.

    Counts are whole numbers, so a fractional cost is rounded up, and a fixed window or a sliding window counter may
    then go one over its limit. As with any storage, ``deduct_when`` with a sliding window counter never refuses a cost
    that exceeds the whole limit by only a fraction. To charge halves exactly, double the costs and the limit.

    Calls block, and are allowed in an event loop. Statistics, ``test()`` and refusals read the local replica while
    :meth:`~replikv.blocking.Cluster.ready` is true, so they can briefly miss another worker's hit or ``clear()``.

    A moving window with over 100 hits may count each for up to 1% of the window longer. A window that outlasts the
    longest TTL, 49 days, has no TTL: once it has expired, it is deleted when other such windows are created. TTLs run
    in real time, so a window also ends while a test has frozen the clock. Changing the strategy starts new windows.

    Client keys can contain any text. Only their hashes are stored, hidden from your listings and watches. Windows can
    have any length, and follow the hosts' clocks: a clock that is a second ahead ends them a second early.

    Without a quorum, a call fails after ``timeout_s``; use 3 seconds to ride out the loss of the leader's host. The
    limiter's in-memory fallback then counts from zero in each worker until the cluster responds. It does not cover
    requests that were already waiting, or ``deduct_when``, so set ``swallow_errors`` too. slowapi 0.1.10 responds with
    status 500 after swallowing any storage's error, unless a middleware first sets ``request.state.view_rate_limit =
    None``.

    Once the cluster has ``Settings.leases_max`` keys with a TTL, new windows raise QuotaExceededError. Your own new
    keys with ``ttl_s`` fail too, but locks and jobs keep working. ``replikv doctor`` warns as the quota fills.

    Args:
        uri: ``replikv://``.
        wrap_exceptions: whether to wrap errors in ``limits.errors.StorageError``.
        cluster: a cluster from the asyncio or threads API. It does not have to be running yet. If it starts on first
            use, the first call starts it, and the startup continues even if that call times out.
        timeout_s: how long a call may take, including any wait for the startup. It then raises UnavailableError or,
            if the hit may still be counted, OutcomeUnknownError. The first calls in a forked worker can take 5 s
            longer, while it restarts the cluster.

    Raises:
        ConfigurationError: an argument is invalid.
    """

    STORAGE_SCHEME = ["replikv", "async+replikv"]  # noqa: RUF012  # the second is registered only to explain the error

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        *,
        cluster: aio.Cluster | blocking.Cluster | None = None,
        timeout_s: float = 1.0,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        if uri not in (None, "replikv://"):
            raise ConfigurationError(
                "the storage URI must be exactly 'replikv://', even in an async application; pass the cluster and"
                " timeout_s in storage_options"
            )
        if not isinstance(cluster, aio.Cluster | blocking.Cluster):
            raise ConfigurationError(
                "pass storage_options={'cluster': cluster} with a Cluster from replikv.aio or replikv.blocking; a trio"
                " cluster cannot respond while the limiter blocks its event loop"
            )
        if type(timeout_s) not in (int, float) or not 0 < timeout_s < math.inf:
            raise ConfigurationError(f"timeout_s must be a positive number of seconds, not {timeout_s!r:.100}")
        self._access = BoundedAccess(cluster.blocking if isinstance(cluster, aio.Cluster) else cluster)
        self._timeout_s = timeout_s
        self.storage = cluster
        """The cluster. ``flask limiter config`` expects every storage to have its backend under this name."""

    @property
    def base_exceptions(self) -> tuple[type[Exception], ...]:
        """The errors that ``wrap_exceptions`` applies to."""
        return ReplikvError, OSError

    def incr(self, key: str, expiry: int, amount: float = 1) -> int:
        """Add to a fixed window, which begins with its first hit, and return its count."""
        return self._hit(_FixedWindow(key, expiry), amount)

    def get(self, key: str) -> int:
        """Return the count of a fixed window."""
        return sum(self._groups(_FixedWindow.name_of(key))[0].values())

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a fixed window ends."""
        groups, now_us = self._groups(_FixedWindow.name_of(key))
        return max(groups, default=now_us) / SECOND_US

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: float = 1) -> bool:
        """Add to a moving window if it has room, and return whether it did."""
        return self._hit(_MovingWindow(key, expiry, limit), amount) <= limit

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:  # noqa: ARG002
        """Return the Unix time of a moving window's oldest hit, and the window's count."""
        groups, now_us = self._groups(_MovingWindow.name_of(key))
        return min(groups) / SECOND_US - expiry if groups else now_us / SECOND_US, sum(groups.values())

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: float = 1) -> bool:
        """Add to a sliding window counter if it has room, and return whether it did."""
        # The strategy's test() disregards a cost's fraction. If this refused a hit that passes that test, the count
        # would stop growing, and ``deduct_when`` would admit every request.
        window = _SlidingWindow(key, expiry, limit, slack=int(amount < _whole(amount) <= limit))
        return self._hit(window, amount) <= limit + window.slack

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and the seconds left of the previous period, followed by those of the current one."""
        window = _SlidingWindow(key, expiry)
        previous, current, left_us = window.periods(*self._groups(window.name))
        return previous, left_us / SECOND_US if previous else 0.0, current, left_us / SECOND_US + expiry

    def clear(self, key: str) -> None:
        """Forget one key's hits."""
        self._delete(key)

    def clear_sliding_window(self, key: str, expiry: int) -> None:  # noqa: ARG002
        """Forget one key's hits."""
        self._delete(key)  # calling ``clear`` would wrap an error twice

    def reset(self) -> int:
        """Forget the hits of all limiters in the cluster, and return the number of keys.

        The timeout applies separately to each 256 keys.
        """
        deadline = self._deadline()
        store = self._access.store(deadline)
        self._access.call(deadline, store.barrier)
        names, deleted = store.keys(PREFIX), 0
        while batch := [Delete(name) for name in itertools.islice(names, min(256, operations_max(store)))]:
            deleted += sum(self._access.call(deadline, store.txn, (), batch).results)
            deadline = self._deadline()
        return deleted

    def check(self) -> bool:
        """Return whether a quorum responds within the timeout."""
        deadline = self._deadline()
        try:
            self._access.call(deadline, self._access.store(deadline).barrier)
        except self.base_exceptions:
            return False
        return True

    def _deadline(self) -> float:
        return self._access.deadline(self._timeout_s)

    def _delete(self, key: str) -> None:
        deletes = [Delete(kind.name_of(key)) for kind in (_FixedWindow, _MovingWindow, _SlidingWindow)]
        deadline = self._deadline()
        self._access.call(deadline, self._access.store(deadline).txn, (), deletes)

    def _groups(self, name: str) -> tuple[_Groups, int]:
        """Return the groups that still count, and the current time."""
        state, now_us = _State.read(self._access.fresh_store(self._deadline()), name), _now_us()
        return state.live(now_us), now_us

    def _hit(self, window: _Window, amount: float) -> int:
        """Record a hit unless it exceeds the limit. Either way, return the count including this hit."""
        cost, deadline = _whole(amount), self._deadline()
        store, now_us = self._access.fresh_store(deadline), _now_us()
        count = window.count(_State.read(store, window.name).live(now_us), now_us) + cost
        if count > window.limit + window.slack or not cost:
            return count
        return self._access.call(deadline, window.hit, store, cost)


def _whole(cost: float) -> int:
    """Round away from zero, so that no hit is free, and a negative cost gives back what the positive one took."""
    size = math.ceil(abs(cost)) if abs(cost) < math.inf else COUNT_MAX + 1  # NaN is refused too
    return -size if cost < 0 else size


def _now_us() -> int:
    return round(time.time() * SECOND_US)


@dataclass(slots=True)
class _State:
    """A window's value. It is packed into one int, so that an increment adds to ``joined`` and returns everything."""

    groups: _Groups
    room: int
    """How much of the limit was left when the groups were written."""
    joined: int
    """The cost of the hits that have since tried to join the newest group. ``groups`` includes up to ``room`` of it."""
    revision: int
    create_revision: int

    @staticmethod
    def read(store: Store, name: str) -> _State:
        try:
            entry = store.entry(name)
        except KeyError:
            return _State.unpack(0)
        return _State.unpack(entry.value, entry.mod_revision, entry.create_revision)

    @staticmethod
    def unpack(value: int, revision: int = 0, create_revision: int = 0) -> _State:
        count = max(0, math.ceil((value.bit_length() / 8 - _HEADER.size) / _GROUP.size))
        data = value.to_bytes(_HEADER.size + count * _GROUP.size, "little")
        low, high, room = _HEADER.unpack_from(data)
        groups, joined = dict(_GROUP.iter_unpack(data[_HEADER.size :])), high << 64 | low
        if groups:
            groups[max(groups)] += min(joined, room)
        return _State(groups, room, joined, revision, create_revision)

    @staticmethod
    def pack(groups: _Groups, room: int) -> int:
        packed = b"".join(_GROUP.pack(*group) for group in sorted(groups.items()))
        return int.from_bytes(_HEADER.pack(0, 0, room if groups else 0) + packed, "little")

    def live(self, now_us: int) -> _Groups:
        return {end_us: cost for end_us, cost in self.groups.items() if end_us > now_us}


class _Window:
    """One client's use of one limit. Hits expire by the clock, and the key's TTL only frees the memory.

    Opening a group takes a conditional write. If the losers merely retried, the worker closest to the leader would
    starve the others. They join the winner's group with an increment instead, which cannot conflict.
    """

    strategy: ClassVar[str]
    """Part of the key, because a deploy can change the strategy, and each interprets the value differently."""

    def __init__(self, key: str, length_s: int, limit: int = COUNT_MAX, *, slack: int = 0) -> None:
        self.name = self.name_of(key)
        self.length_us = round(length_s * SECOND_US)
        self.limit = min(limit, COUNT_MAX)
        self.slack = slack
        """How far this hit may exceed the limit. It is never part of the stored room, which other hits rely on."""

    @classmethod
    def name_of(cls, key: str) -> str:
        """Return the map's key for a limiter's key, which can contain any text, including a client's credentials."""
        digest = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()
        return f"{PREFIX}{digest[:32]}/{cls.strategy}"

    def end_us(self, groups: _Groups, now_us: int) -> int:
        """Return when a hit that arrives now stops counting."""
        raise NotImplementedError

    def count(self, groups: _Groups, now_us: int) -> int:  # noqa: ARG002
        """Return how much of the limit these live groups use."""
        return sum(groups.values())

    async def hit(self, store: Store, cost: int) -> int:
        """Implement :meth:`ReplikvStorage._hit`. If cancelled, at most ``cost`` is counted."""
        began_us, conflicts = _now_us(), 0
        while True:
            state, now_us = _State.read(store, self.name), _now_us()
            groups = state.live(now_us)
            # A full window is judged as of the hit's arrival, or a loser would compete for each unit that expires.
            has_room = cost <= state.room - state.joined
            judged_us = now_us if has_room else min(began_us, now_us)
            if (count := self.count(state.live(judged_us), judged_us) + cost) > self.limit + self.slack:
                return count
            newest_us = max(groups, default=0)
            may_join = newest_us >= self.end_us(groups, began_us) or conflicts >= CONFLICTS_MAX
            if may_join and has_room and cost > 0:
                # If the key has just been deleted, this creates one without any room.
                after = _State.unpack(await store.increment(self.name, cost, ttl_s=ttl_min_s(store)))
                if (excess := after.joined - after.room) <= 0:
                    return self.limit + excess
                if excess < cost:
                    await self._refund(store, state.create_revision, max(after.groups), cost - excess)
            else:
                end_us, count = max(newest_us, self.end_us(groups, now_us)), self.count(groups, now_us) + cost
                groups[end_us] = groups.get(end_us, 0) + cost
                if await self._replace(store, state.revision, groups, now_us):
                    return count
            conflicts += 1

    async def _refund(self, store: Store, create_revision: int, end_us: int, cost: int) -> None:
        """Give back the last of the room, which a hit took although it needed more."""
        while True:
            state, now_us = _State.read(store, self.name), _now_us()
            if state.create_revision != create_revision or end_us not in (groups := state.live(now_us)):
                return
            groups[end_us] -= cost
            if await self._replace(store, state.revision, groups, now_us):
                return

    async def _replace(self, store: Store, revision: int, groups: _Groups, now_us: int) -> bool:
        """Write the groups unless the key has changed, and return whether they were written."""
        ttl_s = min(max(groups) - now_us, 2 * self.length_us) / SECOND_US + ttl_min_s(store)
        is_permanent = ttl_s > TTL_MS_MAX / 1000
        if is_permanent and not revision:
            await self._sweep(store, now_us)
        groups = {end_us: cost for end_us, cost in groups.items() if cost > 0}
        if len(groups) > STEPS + 1:  # two of them must be in the same step
            pairs = itertools.pairwise(sorted(groups, reverse=True))
            later, earlier = min(pairs, key=lambda pair: self._round_up(pair[0]) - self._round_up(pair[1]))
            groups[later] += groups.pop(earlier)
        value = _State.pack(groups, max(0, self.limit - self.count(groups, now_us)))
        return await store.replace(self.name, value, revision=revision, ttl_s=None if is_permanent else ttl_s)

    async def _sweep(self, store: Store, now_us: int) -> None:
        """Stand in for a TTL and its quota. Names are hashes, so the keys that follow this one are a random sample."""
        names = [*store.keys(PREFIX, start=self.name, limit=SWEPT_KEYS)]
        names += store.keys(PREFIX, stop=self.name, limit=SWEPT_KEYS - len(names))
        states = {name: _State.read(store, name) for name in names}
        if expired := [name for name in names if not states[name].live(now_us)]:
            unchanged = [Compare.mod_revision(name, "==", states[name].revision) for name in expired]
            await store.txn(unchanged, map(Delete, expired))
        if store.count(PREFIX) >= (quota := settings_of(store).leases_max):
            raise QuotaExceededError(
                f"the cluster has reached its limit of {quota:,} rate limit windows; use shorter windows or fewer"
                " distinct keys, or raise Settings.leases_max on every peer"
            )

    def _round_up(self, time_us: int) -> int:
        return time_us + -time_us % (self.length_us // STEPS)


class _FixedWindow(_Window):
    strategy = "fixed"

    def end_us(self, groups: _Groups, now_us: int) -> int:
        return max(groups, default=now_us + self.length_us)


class _MovingWindow(_Window):
    strategy = "moving"

    def end_us(self, groups: _Groups, now_us: int) -> int:
        return self.length_us + (now_us if len(groups) < STEPS else self._round_up(now_us))


class _SlidingWindow(_Window):
    strategy = "sliding"

    def end_us(self, groups: _Groups, now_us: int) -> int:  # noqa: ARG002
        return (now_us // self.length_us + 2) * self.length_us

    def count(self, groups: _Groups, now_us: int) -> int:
        previous, current, left_us = self.periods(groups, now_us)
        return previous * left_us // self.length_us + current

    def periods(self, groups: _Groups, now_us: int) -> tuple[int, int, int]:
        """Return the counts of the previous and the current period, and the time until the next period."""
        left_us = self.length_us - now_us % self.length_us
        previous = sum(cost for end_us, cost in groups.items() if end_us <= now_us + left_us)
        return previous, sum(groups.values()) - previous, left_us
