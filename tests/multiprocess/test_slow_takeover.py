"""The worker that runs the host's peer shuts down during a sync that outlasts ``shutdown_timeout_s``."""

import contextlib
import time

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from support.releases import LATEST, source_of
from support.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.linux("replaces os.fdatasync")]


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:

        def start(commit=None, api="threads"):
            source = source_of(commit) if commit else CURRENT
            variables = {"REPLIKV_DATA_DIR": str(tmp_path / "data")}
            return stack.enter_context(
                ReleaseProcess("slow_disk.py", source, cwd=tmp_path, variables=variables, api=api)
            )

        yield start


def shut_down_during_a_sync(worker):
    worker.request(action="stall")
    worker.wait(lambda _: worker.events("stalled"))
    assert {"closed": True} == worker.request(action="shut down")


@pytest.mark.parametrize(("api", "successor"), [("threads", None), long("asyncio", None), ("asyncio", LATEST)])
def test_another_worker_takes_over_once_the_sync_ends_although_the_process_lives_on(start, api, successor):
    first = start(api=api).wait_started()
    other = start(successor, api)
    before = other.request(action="put")["revision"]

    shut_down_during_a_sync(first)
    time.sleep(0.5)  # ten attempts to take over
    first.request(action="respond")

    assert before < other.request(action="put")["revision"]
    first.check_running()


@pytest.mark.parametrize("leaving", [None, long(LATEST)])
def test_running_and_new_workers_take_over_once_the_stalled_process_is_killed(start, leaving):
    first = start(leaving).wait_started()
    other = start(api="asyncio")
    before = other.request(action="put")["revision"]

    shut_down_during_a_sync(first)
    new = start()
    time.sleep(1.5)
    first.kill()

    assert before < other.request(action="put")["revision"] < new.request(action="put")["revision"]
