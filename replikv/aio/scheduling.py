"""Runs scheduled jobs in an asyncio program."""

from __future__ import annotations

from replikv import recipes
from replikv.aio.base import Wrapper
from replikv.aio.calls import Caller

__all__ = ["ScheduleBase"]


class ScheduleBase(Wrapper[recipes.Schedule]):
    """The base class of ``Schedule``. Each run of an async job is a task in the loop that opened the cluster."""

    __slots__ = ()

    def __init__(self, caller: Caller, wrapped: recipes.Schedule) -> None:
        super().__init__(caller, wrapped)
        wrapped._awaiter = lambda function: caller.relay(lambda _: function())(None)
