"""A new pod that is waiting for crash-looping old pods tells the operator how to unblock the rollout."""

import pytest
import trio
from structlog.testing import capture_logs
from support.pods import QUICK, deployment, logged

from replikv.peer.bootstrap.expect import dns_staleness_max_s

STALE_S = dns_staleness_max_s(QUICK)
WAY_OUT = "scale the Deployment to zero and up again"


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("has_backup", "outcome", "discount"),
    [(True, "restarts from the latest backup", 15), (False, "restarts empty", None)],
)
async def test_the_advice_to_scale_to_zero_works_and_restores_only_backed_up_data(
    autojump_clock, tmp_path, has_backup, outcome, discount
):
    async with deployment(tmp_path, backup=tmp_path / "backups" if has_backup else None) as pods:
        await pods.begin()
        await trio.sleep(5)  # until the write is backed up
        await pods.crash("abc")
        with capture_logs() as logs:
            pods.start("d")
            await trio.sleep(STALE_S - 1)
            assert WAY_OUT not in " ".join(pods["d"].doctor())  # the others might just be starting
            await trio.sleep(STALE_S)
        for message in (" ".join(pods["d"].doctor()), logged(logs, "waiting to found a cluster")[-1]):
            assert WAY_OUT in message
            assert outcome in message
        pods.forget("abc")
        await pods.delete("d")
        pods.start("efg")
        await pods.ready()
        assert discount == await pods["e"].store.get("discount", None)


@pytest.mark.slow
async def test_a_partitioned_pod_advises_repairing_the_network_first(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        with pods.partitioned("abc", "d"):
            pods.start("d")
            await trio.sleep(3 * STALE_S)
            finding = " ".join(pods["d"].doctor())
            assert finding.index("keep it and repair the network") < finding.index("only if") < finding.index(WAY_OUT)
        await pods.check()


@pytest.mark.parametrize(("listed", "ephemeral"), [("ab", False), ("", True)], ids=["durable", "unresolvable"])
async def test_scaling_is_not_suggested_where_it_cannot_help(autojump_clock, tmp_path, listed, ephemeral):
    async with deployment(tmp_path, ephemeral=ephemeral) as pods:
        pods.start("a")
        pods.listed[:] = listed
        await trio.sleep(2 * STALE_S)
        finding = " ".join(pods["a"].doctor())
        assert "must answer" in finding
        assert WAY_OUT not in finding
