"""Separates the real errors in an exception group from cancellations."""

import trio

__all__ = ["is_cancellation", "sole_error"]


def sole_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Unwrap a group that contains exactly one error other than cancellations.

    Returns the group itself if it contains several such errors, and one of the cancellations if it contains none.
    """
    errors = leaves(group)
    failures = [error for error in errors if not isinstance(error, trio.Cancelled)]
    if len(failures) > 1:
        return group
    return failures[0] if failures else errors[0]


def is_cancellation(error: BaseException) -> bool:
    """Return whether the exception is a cancellation, or a group that contains only cancellations."""
    return all(isinstance(leaf, trio.Cancelled) for leaf in leaves(error))


def leaves(error: BaseException) -> list[BaseException]:
    """Flatten an arbitrarily nested exception group into a list of its leaf exceptions."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [leaf for inner in error.exceptions for leaf in leaves(inner)]
