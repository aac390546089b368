"""The ``doctor()`` findings that a worker reports about its own peer."""

import trio
from structlog.testing import capture_logs
from support.pods import deployment, logged


async def test_a_slow_rejoin_is_not_reported_as_a_stall(autojump_clock, tmp_path):
    async with deployment(tmp_path, expect=None, join=(), ephemeral=False) as pods:
        await pods.begin("a", workers=2)
        worker = next(each for each in pods.all if each.status().node_id == "a.2")
        pods.network.isolate("a.2")
        await trio.sleep(95)  # long enough to be removed
        with capture_logs() as logs, trio.fail_after(20):
            pods.network.heal()
            while not logged(logs, "rejoining cluster"):  # noqa: ASYNC110  # the rejoin takes milliseconds
                await trio.sleep(0.001)
        pods.network.isolate("a.2")
        await trio.sleep(10)
        findings = "\n".join(worker.doctor())
        assert "joining for" in findings
        assert "stalled" not in findings
