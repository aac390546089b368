"""The control calls that edit temporary values and report the time that they have left."""

import dataclasses

import pytest
import trio
from support.clusters import id_of, running

from replikv import ConfigurationError, LeaseExpiredError
from replikv.control.leases import LEADER_TIMEOUT_S
from replikv.control.operations import Operations
from replikv.control.protocol import LEASES_MAX
from replikv.live_settings.temporary import replacing_permanent


@dataclasses.dataclass
class Mail:
    host: str = "localhost"


@dataclasses.dataclass
class Shop:
    discount: int = 0
    banner: str = ""
    mail: Mail = dataclasses.field(default_factory=Mail)


@pytest.fixture
async def cluster():
    """A follower."""
    async with running() as peers:
        cluster = (await peers.followers())[0]
        cluster.bind("s/", Shop())
        await cluster.store.put("s/discount", 10)
        with replacing_permanent(is_allowed=True):  # as in a process that has not bound the class
            await cluster.store.put("s/discount", 50, ttl_s=10)
        yield cluster


@pytest.fixture
def peer(cluster):
    return Operations(cluster, None)


async def edit(peer, values, revisions=None):
    return await peer.change_settings({key: {"value": value} for key, value in values.items()}, revisions, [*values])


async def test_an_edited_key_expires_at_its_original_time_and_stays_gone(cluster, peer, autojump_clock):
    await trio.sleep(6)
    await peer.put("s/discount", 40, keep_ttl=True)
    (lease,) = await peer.leases([cluster.store.entry("s/discount").lease])
    assert (40, 4) == (cluster.store["s/discount"], round(lease["remaining_s"]))
    assert lease["key_lease"] is True
    await trio.sleep(5)
    with pytest.raises(LeaseExpiredError):
        await peer.put("s/discount", 30, keep_ttl=True)
    assert "s/discount" not in cluster.store
    assert 0 == (await peer.leases([lease["id"]]))[0]["remaining_s"]


async def test_settings_that_are_saved_together_keep_their_own_ttls(cluster, peer, autojump_clock):
    await cluster.store.put("s/banner", "Sale", ttl_s=20)
    await edit(peer, {"s/discount": 40, "s/banner": "Big sale", "s/mail/host": "mx"})
    await trio.sleep(11)
    assert {"s/banner": "Big sale", "s/mail/host": "mx"} == dict(cluster.store)
    await trio.sleep(10)
    assert {"s/mail/host": "mx"} == dict(cluster.store)


async def test_a_field_of_a_temporary_object_expires_with_the_object(cluster, peer, autojump_clock):
    await cluster.store.put("s/mail", {"host": "stanby"}, ttl_s=10)
    await edit(peer, {"s/mail/host": "standby"})
    assert "standby" == cluster.store["s/mail/host"]
    await trio.sleep(11)
    assert {} == dict(cluster.store)


async def test_an_expiry_during_an_edit_is_a_conflict(cluster, peer, autojump_clock):
    seen = {row["key"]: row["revision"] for row in await peer.settings()}
    await trio.sleep(11)
    assert {"conflicts": ["s/discount"]} == await edit(peer, {"s/discount": 40, "s/banner": "Sale"}, seen)
    assert {} == dict(cluster.store)


async def test_an_undo_restores_a_temporary_value_as_temporary_and_a_permanent_one_as_permanent(
    cluster, peer, autojump_clock
):
    lease = cluster.store.entry("s/discount").lease
    await edit(peer, {"s/discount": 40})
    for expected in (50, lease), (10, None):
        offered = (await peer.setting_history("s/discount", keep_ttl=True))["undo"]
        (undone,) = (await peer.undo_settings(["s/discount"], keep_ttl=True))["undone"]
        assert offered == undone["revision"]
        assert expected == (cluster.store["s/discount"], cluster.store.entry("s/discount").lease)


async def test_an_undo_does_not_bring_back_an_expired_value(cluster, peer, autojump_clock):
    await edit(peer, {"s/discount": 40})
    await trio.sleep(15)
    await peer.undo_settings(["s/discount"], keep_ttl=True)
    assert 10 == cluster.store["s/discount"]


async def test_invalid_arguments_are_rejected(peer, autojump_clock):
    for ids in 1, ["1"], [0], [2**64], [1] * (LEASES_MAX + 1):
        with pytest.raises(ConfigurationError, match="ids must be"):
            await peer.leases(ids)
    for keep_ttl in True, ["s/banner"], [[]]:
        with pytest.raises(ConfigurationError, match="keep_ttl must be"):
            await peer.change_settings({"s/discount": {"value": 1}}, keep_ttl=keep_ttl)
    with pytest.raises(ConfigurationError, match="cannot be combined"):
        await peer.put("s/discount", 1, ttl_s=5, keep_ttl=True)


async def test_without_a_quorum_settings_load_at_once_and_all_leases_share_one_timeout(autojump_clock):
    async with running() as peers:
        cluster = await peers.leader()
        cluster.bind("s/", Shop())
        await cluster.store.put("s/discount", 50, ttl_s=100)
        peer, ids = Operations(cluster, None), [*range(1, LEASES_MAX), *cluster.store.leases()]
        assert (await peer.leases(ids))[-1]["remaining_s"] > 90
        for other in peers.without(cluster):
            await peers.kill(id_of(other))
        await trio.sleep(10)
        began = trio.current_time()
        assert ids[-1] == (await peer.settings())[0]["lease"]
        assert began == trio.current_time()
        assert {None} == {lease["remaining_s"] for lease in await peer.leases(ids)}
        assert trio.current_time() <= began + LEADER_TIMEOUT_S
