"""Where the jobs of a program on threads run."""

from __future__ import annotations

from replikv import recipes
from replikv.blocking.base import Wrapper
from replikv.blocking.calls import Caller

__all__ = ["ScheduleBase"]


class ScheduleBase(Wrapper[recipes.Schedule]):
    """The base of ``Schedule``: each run of an async job has an asyncio loop of its own, in its thread."""

    __slots__ = ()

    def __init__(self, caller: Caller, wrapped: recipes.Schedule) -> None:
        super().__init__(caller, wrapped)
        wrapped._awaiter = None
