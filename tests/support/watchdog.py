"""A pytest plugin that ends the process, and prints the stack of each thread, if a test outlasts its timeout.

pytest-timeout raises one exception in the test, and stops its timer when a test fails. An event loop that catches the
exception, or cleanup that blocks, would then hang the run without naming the test.
"""

import faulthandler
import os

import pytest
import pytest_timeout

GRACE_FACTOR = 1.2
"""The process ends after this multiple of the timeout, which gives pytest-timeout the chance to fail only the test."""

STDERR = pytest.StashKey[int]()
LIMIT_S = pytest.StashKey[float]()


def pytest_configure(config):
    config.stash[STDERR] = stderr = os.dup(2)  # pytest redirects descriptor 2 while a test runs
    config.add_cleanup(lambda: os.close(stderr))


def restart_timer(item):
    if LIMIT_S in item.stash and not pytest_timeout.is_debugging():
        faulthandler.dump_traceback_later(item.stash[LIMIT_S], exit=True, file=item.config.stash[STDERR])


def pytest_timeout_set_timer(item, settings):
    item.stash[LIMIT_S] = settings.timeout * GRACE_FACTOR
    restart_timer(item)


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node):
    """Limit the teardown too. After each failure, pytest stops the timer in case it starts a debugger."""
    result = yield
    restart_timer(node)
    return result


def pytest_runtest_logfinish():
    faulthandler.cancel_dump_traceback_later()
