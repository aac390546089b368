"""Exceptions for rejected proposals.

::

    ProposalDroppedError
    ├── ChangePendingError   another membership change has to be applied first
    └── InvalidChangeError   the membership change is not valid for the current configuration

These never reach users. The runtime either retries the proposal or raises its own error.
"""

__all__ = ["ChangePendingError", "InvalidChangeError", "ProposalDroppedError"]


class ProposalDroppedError(Exception):
    """The core did not append the proposal, and never will. The caller may retry later or on another node."""


class ChangePendingError(ProposalDroppedError):
    """Only one membership change may be in progress at a time. Retry once ``index`` is applied (thesis 4.1)."""

    def __init__(self, message: str, index: int) -> None:
        super().__init__(message)
        self.index = index


class InvalidChangeError(ProposalDroppedError):
    """The change cannot be applied to the current configuration, although it may be valid for a different one."""
