"""Another thread can read the main thread's stack, whatever the main thread does in the meantime."""

import gc
import operator
import threading
import weakref

import pytest
from support.programs import run_program

from replikv.process.main_thread import MainStack

# Each garbage collection in the reader waits for the main thread to replace its frames, as a finalizer might by chance.
# The rising threshold moves the first collection through every allocation that the reader makes.
RACE = """
import gc, queue, threading
from replikv.process.main_thread import MainStack, outermost_self
from replikv.process.stalls import StallDetector

requests, replies, results = queue.SimpleQueue(), queue.SimpleQueue(), []
detector = StallDetector()

def on_collection(phase, info):
    if threading.current_thread() is reader and phase == "stop":
        requests.put(True)
        replies.get()

def read():
    replies.get()
    gc.callbacks.append(on_collection)
    try:
        for threshold in range(1, 101):
            gc.set_threshold(threshold)
            gc.collect(0)
            results.append(READ)
    finally:
        gc.callbacks.clear()
        requests.put(False)

def pause():
    replies.put(None)
    return requests.get()

server = {"__name__": "server", "pause": pause}
exec("def small(self, depth): return small(0, depth - 1) if depth else pause()", server)
exec("def large(depth, a=1, b=2, self='large'): return large(depth - 1, self=0) if depth else pause()", server)

reader = threading.Thread(target=read)
reader.start()
while server["small"]("small", 20) and server["large"](20):
    pass
reader.join()
print(results.count(True), gc.isenabled())
"""


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "read",
    [
        'MainStack().runs("server:")',
        'outermost_self("server") in ("small", "large")',
        'detector._stack_location().startswith(", in ")',
    ],
    ids=["functions", "self", "stall"],
)
def test_a_garbage_collection_does_not_invalidate_the_frames(read, tmp_path):
    assert "100 True" == run_program(RACE.replace("READ", read), tmp_path).strip()


def call_in_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


def test_the_garbage_collector_stays_disabled_if_the_application_disabled_it():
    gc.disable()
    try:
        call_in_thread(MainStack)
        assert not gc.isenabled()
    finally:
        gc.enable()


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
