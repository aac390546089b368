"""Reading the main thread's stack, from any thread, has no effect on the application."""

import gc
import operator
import threading
import weakref

import pytest

from replikv.process.main_thread import MainStack


def call_in_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


@pytest.mark.parametrize("call", [operator.call, call_in_thread], ids=["main thread", "other thread"])
def test_reading_the_stack_keeps_no_local_variable_alive(call):
    """Otherwise a file or a lock that a function closes by returning would stay open until a garbage collection."""

    def use_resource():
        resource = threading.Event()
        call(MainStack)
        return weakref.ref(resource)

    threshold = gc.get_threshold()
    gc.set_threshold(0)  # no collection, although the collector counts as enabled
    try:
        assert use_resource()() is None
    finally:
        gc.set_threshold(*threshold)
