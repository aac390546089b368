"""Waiting in line: reads a queue of contenders without decoding or sorting all of them, unlike ``Contenders.all``."""

import contextlib
from collections.abc import Callable

from replikv.store.contenders import Claim, Contenders
from replikv.store.line import Line


def line_of(contenders: Contenders, kind: str = "") -> contextlib.AbstractContextManager[Line]:
    """Return a context manager that yields the keys of a kind in order of arrival. This run's tasks share the line."""
    return contenders._line(kind)


def counting(contenders: Contenders) -> Callable[[str], bool]:
    """Return the test of whether a key in the line is a contender, for the ``counts`` argument of its methods."""
    return contenders._counts


def any_contenders(contenders: Contenders, limit: int, kind: str = "") -> list[str]:
    """Return the keys of any ``limit`` contenders of a kind, or none if there are fewer. Thread-safe."""
    return contenders._any(limit, kind)


async def wait_behind(contenders: Contenders, claim: Claim, limit: int, kind: str = "") -> None:
    """Wait until fewer than ``limit`` contenders of a kind are ahead of a claim. Cancellation has no side effects."""
    await contenders._wait_behind(claim, limit, kind)


def check_not_held(contenders: Contenders, token: int) -> None:
    """Before waiting for the contenders ahead of a token, raise RuntimeError if the caller is one of them."""
    contenders._check_may_wait(token, 1)


def check_claim(contenders: Contenders, claim: Claim) -> None:
    """Raise LeaseExpiredError if the claim's key has been deleted, according to the local replica."""
    contenders._check(claim)


async def renew_claim(contenders: Contenders, claim: Claim) -> None:
    """Renew the lease of a claim that no ``with`` block holds, and reattach its key if that was overwritten."""
    await claim.lease._renew()
    await contenders._attach_again(claim)
