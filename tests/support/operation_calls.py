"""Turns the rows of operation_table.py into calls, for the tests that cover every public operation."""

import contextlib
import inspect

import replikv
from support.api_drivers import Asyncio, Entered, Threads, Trio, finish
from support.operation_table import ALL_ROWS, CLAIM, DATA, HELD, LEASE, OK, ROWS, SUBJECTS, TTL_S, Of

NEEDS_A_CASE = "an operation needs a case of its own unless its row is in ROWS and succeeds on a running cluster"

ASYNC_NAMES = {"__aenter__": "__enter__", "__anext__": "__next__"}
MAP_METHODS = {"__contains__", "__getitem__", "__iter__", "__len__", "__reversed__"}


def operations_of(driver):
    """Return the names of an API's operations. Classes that all APIs share are plain data, apart from Subscription."""
    found = set()
    for path in (lambda package: package, lambda package: package.recipes):
        module, modules = path(driver.package), [path(each.package) for each in (Trio, Threads)]
        for name in module.__all__:
            cls = getattr(module, name)
            if inspect.isclass(cls) and (name in SUBJECTS or len({getattr(each, name, cls) for each in modules}) > 1):
                special = (
                    {"__enter__", "__next__", "__setitem__", "__delitem__"} if driver is Threads else {*ASYNC_NAMES}
                )
                special |= MAP_METHODS if hasattr(cls, "__getitem__") else set()
                members = (member for member in dir(cls) if not member.startswith("_") or member in special)
                found |= {f"{name}.{ASYNC_NAMES.get(member, member)}" for member in members}
    return found - {"Watch.__enter__"}  # the rows of Store.watch enter it


def public_operations():
    return operations_of(Trio) | operations_of(Asyncio) | operations_of(Threads)


def row_name(name):
    """Return the table's name for a member, such as "Lock.__enter__" for "Lock.__aenter__"."""
    owner, member = name.split(".")
    return f"{owner}.{ASYNC_NAMES.get(member, member)}"


def without_missing_rows(names):
    """Leave out the operations that still need a row, so that only test_every_public_operation_has_a_row fails."""
    missing = public_operations() - {row.name for row in ALL_ROWS}
    return {name for name in names if row_name(name) not in missing}


def ordinary_rows(names):
    """Map each name to its first row that simply succeeds on a running cluster. Omit the names that have none."""
    first = {row.name: row for row in reversed(ROWS) if row.outcomes["running"] == OK}
    return {name: first[row_name(name)] for name in sorted(names) if row_name(name) in first}


class BaseCell:
    """One call of an operation, in its own scope of the map. Subclasses provide the cluster and the subject."""

    @property
    def store(self):
        return self.cluster.store.scoped(f"{self.name}/")

    def resolve(self, value):
        return value.compute(self) if isinstance(value, Of) else value

    @property
    def takes_timeout(self):
        """Whether the call is in the threads API, and enforces the caller's timeout."""
        if not self.timeout or self.row.member in ("every", "cron", "connect"):  # theirs have other meanings
            return False
        member = getattr(type(self.subject), self.row.member, None)
        return callable(member) and "timeout_s" in inspect.signature(member).parameters

    def call(self):
        row = self.row
        if row.member == "__enter__":
            return Entered(self.subject)
        if row.member == "__next__":
            return (next if self.timeout else anext)(self.subject)
        value = getattr(self.subject, row.member)
        if inspect.isroutine(value):
            kwargs = {name: self.resolve(each) for name, each in row.kwargs.items()}
            value = value(*map(self.resolve, row.args), **kwargs, **(self.timeout if self.takes_timeout else {}))
        return Entered(value) if row.enter else value

    def matches(self, value):
        gives = self.resolve(self.row.gives)
        return isinstance(value, gives) if isinstance(gives, type) else gives in (type(value).__name__, value)


class RunningCell(BaseCell):
    """A call on a running cluster, which must give the row's result."""

    state = "running"

    def __init__(self, row, cluster, directory, api=replikv):
        self.row, self.cluster, self.directory, self.api = row, cluster, directory, api
        self.name = row.name.replace(".", "-")
        self.timeout = {"timeout_s": 60.0} if api is Threads.package else {}
        self.subject = self.claim = self.lease = None

    async def prepare(self):
        """Store the data and grant the lease that the row expects."""
        await self.store.update(DATA)
        if self.row.uses(LEASE):
            self.lease = await self.store.grant_lease(TTL_S)

    async def run(self):
        async with contextlib.AsyncExitStack() as stack:
            if self.row.owner in HELD:
                self.subject = await stack.enter_async_context(HELD[self.row.owner](self))
            else:
                self.subject = SUBJECTS[self.row.owner](self)
            if self.row.uses(CLAIM):
                self.claim = await stack.enter_async_context(HELD["Claim"](self))
            self.expect(await finish(self.call()))

    def run_blocking(self):
        """Do what ``prepare`` and ``run`` do, with the threads API."""
        self.store.update(DATA)
        if self.row.uses(LEASE):
            self.lease = self.store.grant_lease(TTL_S)
        with contextlib.ExitStack() as stack:
            if self.row.owner in HELD:
                self.subject = stack.enter_context(HELD[self.row.owner](self))
            else:
                self.subject = SUBJECTS[self.row.owner](self)
            if self.row.uses(CLAIM):
                self.claim = stack.enter_context(HELD["Claim"](self))
            value = self.call()
            self.expect(stack.enter_context(value.manager) if isinstance(value, Entered) else value)

    def expect(self, value):
        value = list(value) if isinstance(self.row.gives, list) else value
        assert self.matches(value), f"{self.row} returned {value!r}"
