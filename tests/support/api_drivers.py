"""Lets a test that runs under trio call any of the three APIs, in the kind of task or thread that the API expects."""

import asyncio
import contextlib
import inspect
import threading

import trio

import replikv
import replikv.aio.recipes
import replikv.blocking.recipes
import replikv.recipes
from replikv import ReplikvError


class Entered:
    """Tells a driver to enter and exit a context manager. The result of the call is the value that it yields."""

    def __init__(self, manager):
        self.manager = manager


async def finish(value):
    if isinstance(value, Entered):
        async with value.manager as entered:
            return entered
    return await value if inspect.isawaitable(value) else value


class Hold:
    """An open ``with`` block. Its body ignores cancellation and keeps running until the test releases it."""

    def __init__(self):
        self.value = None
        self.entered, self.released, self.exited = trio.Event(), trio.Event(), trio.Event()

    async def release(self):
        self.released.set()
        await self.exited.wait()


class Driver:
    def __init__(self, nursery):
        self.nursery = nursery
        self.holds = []
        self.unfinished = set()
        """The calls whose threads are still running."""
        self._token = trio.lowlevel.current_trio_token()

    async def hold(self, make):
        """Enter the context manager that ``make`` returns, and keep it open."""

        async def run():
            try:
                await self._hold(make, hold)
            except ReplikvError:
                if not hold.entered.is_set():
                    raise
            finally:
                hold.exited.set()

        self.holds.append(hold := Hold())
        self.nursery.start_soon(run)
        await hold.entered.wait()
        return hold

    def in_peer_loop(self, cluster, function):
        return cluster._caller.peer_loop.call_sync(function)

    def close(self):
        pass


class Trio(Driver):
    package = replikv

    async def call(self, function, timeout_s=60):
        with trio.move_on_after(timeout_s):
            return await finish(function())
        raise TimeoutError

    async def _hold(self, make, hold):
        async with make() as hold.value:
            hold.entered.set()
            with trio.CancelScope(shield=True):
                await hold.released.wait()

    def in_peer_loop(self, cluster, function):
        return function()


class Asyncio(Driver):
    package = replikv.aio

    def __init__(self, nursery):
        super().__init__(nursery)
        self.has_loop_per_call = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    async def call(self, function, timeout_s=60):
        async def call():
            async with asyncio.timeout(timeout_s):
                return await finish(function())

        if self.has_loop_per_call:
            return await in_thread(lambda: asyncio.run(call()))
        return await in_thread(asyncio.run_coroutine_threadsafe(call(), self._loop).result)

    async def _hold(self, make, hold):
        async def stay():
            async with make() as hold.value:
                self._token.run_sync_soon(hold.entered.set)
                while not hold.released.is_set():
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.sleep(0.1)

        await self.call(stay, None)

    def close(self):
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class Threads(Driver):
    package = replikv.blocking

    async def call(self, function, timeout_s=60):
        """A thread cannot be cancelled, so it is left behind after ``timeout_s``."""

        def call():
            if not isinstance(value := function(), Entered):
                return value
            if not hasattr(value.manager, "__enter__"):
                return asyncio.run(finish(value))
            with value.manager as entered:
                return entered

        def run():
            self.unfinished.add(call)
            try:
                return call()
            finally:
                self.unfinished.remove(call)

        with trio.move_on_after(timeout_s):
            return await in_thread(run)
        raise TimeoutError

    async def _hold(self, make, hold):
        def stay():
            with make() as hold.value:
                self._token.run_sync_soon(hold.entered.set)
                trio.from_thread.run(hold.released.wait, trio_token=self._token)

        await in_thread(stay)


async def in_thread(function):
    return await trio.to_thread.run_sync(function, limiter=trio.CapacityLimiter(1), abandon_on_cancel=True)


@contextlib.asynccontextmanager
async def driving(kind):
    """Yield a driver, and afterwards release what it holds, innermost first."""
    async with trio.open_nursery() as nursery:
        with contextlib.closing(kind(nursery)) as driver:
            try:
                yield driver
            finally:
                with trio.CancelScope(shield=True):
                    for hold in reversed(driver.holds):
                        await hold.release()
