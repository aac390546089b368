"""Where the jobs of a program on threads run."""

from __future__ import annotations

from replikv import recipes
from replikv.blocking.base import Face
from replikv.blocking.calls import Caller

__all__ = ["Scheduling"]


class Scheduling(Face[recipes.Schedule]):
    """The base of ``Schedule``: each run of an async job has an asyncio loop of its own, in its thread."""

    __slots__ = ()

    def __init__(self, caller: Caller, own: recipes.Schedule) -> None:
        super().__init__(caller, own)
        own._awaiter = None
