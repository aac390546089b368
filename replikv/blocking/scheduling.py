"""Runs scheduled jobs in a threaded program."""

from __future__ import annotations

from replikv import recipes
from replikv.blocking.base import Wrapper
from replikv.blocking.calls import Caller

__all__ = ["ScheduleBase"]


class ScheduleBase(Wrapper[recipes.Schedule]):
    """The base class of ``Schedule``. Each run of a coroutine job gets its own event loop in the job's thread."""

    __slots__ = ()

    def __init__(self, caller: Caller, wrapped: recipes.Schedule) -> None:
        super().__init__(caller, wrapped)
        wrapped._awaiter = None
