"""Divides the cases of a test between the tiers of the suite."""

from __future__ import annotations

import pytest


def slow(*values: object, id: str | None = None) -> object:  # noqa: A002  # named as in pytest.param
    """A case of ``parametrize`` that runs in the slow tier."""
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


def long(*values: object, id: str | None = None) -> object:  # noqa: A002  # named as in pytest.param
    """A case of ``parametrize`` that runs in the long tier."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)
