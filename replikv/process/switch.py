"""A switch that any thread can use to start and stop trio tasks."""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from replikv.process.callers import check_may_wait

__all__ = ["Switch"]

POLL_INTERVAL_S: Final = 0.01


class _Follower:
    """A task that follows a switch."""

    def __init__(self) -> None:
        self.token = trio.lowlevel.current_trio_token()
        self.scope = trio.CancelScope()
        self.is_on = False


class Switch:
    """An on/off state that outlives any one event loop."""

    def __init__(self, *, on: bool) -> None:
        self._is_on = self.has_been_on = on
        self._followers: set[_Follower] = set()

    @property
    def is_on(self) -> bool:
        """The current state, which the tasks may not have followed yet."""
        return self._is_on

    def turn(self, *, on: bool) -> None:
        """Set the state, without waiting for the tasks to follow. Thread-safe."""
        if on != self._is_on:
            self._is_on, self.has_been_on = on, True
            for follower in self._followers.copy():
                with contextlib.suppress(trio.RunFinishedError):  # its loop has exited, or runs in the parent process
                    follower.token.run_sync_soon(self._update, follower)

    def apply_now(self) -> None:
        """Make the tasks in the caller's event loop follow the state now, instead of a step of the loop later."""
        token = trio.lowlevel.current_trio_token()
        for follower in self._followers.copy():
            if follower.token is token:
                self._update(follower)

    def _update(self, follower: _Follower) -> None:
        if follower.is_on != self._is_on:
            follower.scope.cancel()

    @trio.lowlevel.enable_ki_protection
    async def run_while_on(self, function: Callable[[], Awaitable[object]]) -> None:
        """Call the function each time the switch is turned on, and cancel it each time the switch is turned off.

        Returns when the function does.
        """
        follower = _Follower()
        self._followers.add(follower)
        try:
            while True:
                with trio.CancelScope() as follower.scope:
                    follower.is_on = self._is_on
                    if not follower.is_on:
                        await trio.sleep_forever()
                    await function()
                    return
        finally:
            self._followers.remove(follower)

    async def wait_stopped(self) -> None:
        """Wait until the cancelled functions in this event loop have finished, or the switch is turned on again."""
        token = trio.lowlevel.current_trio_token()
        await trio.lowlevel.checkpoint()
        while not self._is_on and any(one.is_on and one.token is token for one in self._followers.copy()):
            check_may_wait()
            await trio.sleep(POLL_INTERVAL_S)
