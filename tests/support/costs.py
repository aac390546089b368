"""Counts function calls, which measure the cost of an operation regardless of the machine's speed and load."""

import collections
import contextlib
import sys


@contextlib.contextmanager
def counting_calls():
    """Yield a ``Counter`` of the Python and built-in functions that this thread calls, by qualified name.

    Resuming a generator or coroutine counts as a call.
    """
    calls = collections.Counter()

    def count(frame, event, function):
        if event == "call":
            calls[frame.f_code.co_qualname] += 1
        elif event == "c_call":
            calls[function.__qualname__] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(previous)
