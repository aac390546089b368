"""Where the jobs of a program on asyncio run."""

from __future__ import annotations

from replikv import recipes
from replikv.aio.base import Face
from replikv.aio.calls import Caller

__all__ = ["Scheduling"]


class Scheduling(Face[recipes.Schedule]):
    """The base of ``Schedule``: each run of an async job is a task in the loop that has opened the cluster."""

    __slots__ = ()

    def __init__(self, caller: Caller, own: recipes.Schedule) -> None:
        super().__init__(caller, own)
        own._awaiter = lambda function: caller.relay(lambda _: function())(None)
