"""The configurations that are derived for a host's peer, its workers, guests and tests."""

import dataclasses

import pytest

from replikv import Settings
from replikv.cluster import variants
from replikv.cluster.config import ClusterConfig
from replikv.storage.locations import BackupLocation


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FutureConfig(ClusterConfig):
    new_argument: int = 0


MEMBER = FutureConfig(
    settings=Settings(zone="east"),
    node_id="a",
    address="127.0.0.1:7100",
    listen="127.0.0.1:7200",
    join=("127.0.0.1:7300",),
    expect=3,
    data_dir="data",
    ephemeral=True,
    backup=BackupLocation("backups"),
    workers=True,
    from_env=True,
    secret="a secret that is long enough",
    new_argument=7,
)

VARIANTS = {
    "host": lambda: variants.for_host(MEMBER, "data"),
    "single host": lambda: variants.for_single_host(MEMBER, "b", "127.0.0.1:1", "another secret"),
    "learner": lambda: variants.for_learner(MEMBER, "a.1", "127.0.0.1:7101", None, [MEMBER.address]),
    "sandbox": lambda: variants.for_sandbox(MEMBER),
    "isolation": lambda: variants.for_isolation(MEMBER),
}


@pytest.mark.parametrize("name", VARIANTS)
def test_a_new_argument_reaches_every_variant(name):
    config = VARIANTS[name]()
    assert (config.new_argument, config.settings.zone) == (7, "east")


def test_the_hosts_peer_keeps_its_addresses_and_is_not_reconfigured_by_a_test_run():
    config = VARIANTS["host"]()
    assert (config.address, config.backup, config.expect) == (MEMBER.address, MEMBER.backup, 3)
    assert (config.workers, config.from_env, config.single_host) == (False, False, False)


def test_a_learner_shares_the_secret_but_not_the_members_data_or_vote():
    config = VARIANTS["learner"]()
    assert (config.secret, config.learner) == (MEMBER.secret, True)
    assert (config.data_dir, config.backup, config.expect, config.listen, config.ephemeral) == (None,) * 5


@pytest.mark.parametrize(("name", "data_dir"), [("sandbox", "data"), ("isolation", None)])
def test_a_cluster_for_tests_reaches_no_other_peer_and_no_backup(name, data_dir):
    config = VARIANTS[name]()
    assert (config.address, config.other_addresses, config.backup, config.data_dir) == (None, [], None, data_dir)
