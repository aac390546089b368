"""A sleeping task receives one result, or is cancelled, but never both."""

import pytest
import trio

from replikv.process.results import Raised, Returned, Sleeper


async def test_a_sleeper_receives_only_its_first_result() -> None:
    sleeper: Sleeper[int] = Sleeper()
    for value in (1, 2):
        trio.lowlevel.current_trio_token().run_sync_soon(sleeper.wake, Returned(value))
    assert 1 == await sleeper.sleep()


async def test_an_error_is_raised_in_the_sleeping_task() -> None:
    sleeper: Sleeper[int] = Sleeper()
    trio.lowlevel.current_trio_token().run_sync_soon(sleeper.wake, Raised(KeyError("key")))
    with pytest.raises(KeyError):
        await sleeper.sleep()


@pytest.mark.parametrize(("first", "expected"), [("wake", [1]), ("cancel", ["cancelled"])])
async def test_the_first_of_a_result_and_a_cancellation_wins(first: str, expected: list[object]) -> None:
    sleeper: Sleeper[int] = Sleeper()
    events: list[object] = []

    def race() -> None:
        if first == "cancel":
            scope.cancel()
        sleeper.wake(Returned(1))
        scope.cancel()

    with trio.CancelScope() as scope:
        trio.lowlevel.current_trio_token().run_sync_soon(race)
        events.append(await sleeper.sleep(lambda: events.append("cancelled")))
    assert expected == events
