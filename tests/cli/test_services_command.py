"""The ``replikv services`` command, against a peer with real registrations."""

import functools
import json

import pytest
from pydantic import BaseModel, SecretStr
from support.polling import wait_until

from replikv import Settings
from replikv.blocking import Cluster
from replikv.blocking.recipes import ServiceRegistry
from replikv.cli import main


@pytest.fixture
def services(run_collapsed):
    return functools.partial(run_collapsed, "services")


def test_endpoints_are_listed_drained_and_resumed(cluster, services):
    registry = ServiceRegistry(cluster.store)
    cluster.store["services/payments/owner"] = "not an endpoint"
    with registry.register("payments", "a:1", metadata={"zone": "b"}), registry.register("mail", "http://b/v1"):
        assert ["", ""] == services("drain", "mail", "http://b/v1", "--ttl", "5h")
        assert [] == registry.resolve("mail")
        assert services()[0].splitlines() == [
            "service address state metadata",
            "mail http://b/v1 drained for 5 h",
            'payments a:1 listed {"zone": "b"}',
        ]
        assert json.loads(services("payments", "--json")[0]) == {
            "service": "payments",
            "address": "a:1",
            "listed": True,
            "metadata": {"zone": "b"},
            "drained": False,
            "remaining_s": None,
        }
        assert ["", ""] == services("resume", "mail", "http://b/v1")
        wait_until(lambda: registry.resolve("mail"))


def test_prefix_selects_the_registry_of_a_scope(cluster, services):
    registry = ServiceRegistry(cluster.store.scoped("team/"))
    with registry.register("payments", "a:1"):
        assert ["", ""] == services()
        assert "payments a:1 listed" in services("--prefix", "team/")[0]
        result = json.loads(services("drain", "payments", "a:1", "--prefix", "team/", "--json")[0])
        assert {"was_listed": True, "was_drained": False, "kept_earlier": False, "relisted": False} == result
        assert ("", []) == (services()[0], registry.resolve("payments"))
        assert "payments a:1 drained\n" in services("--prefix", "team/")[0]
        assert {"was_drained": True} == json.loads(
            services("resume", "payments", "a:1", "--prefix", "team/", "--json")[0]
        )
        wait_until(lambda: registry.resolve("payments"))


def test_a_command_that_may_not_do_what_was_meant_warns(cluster, services):
    assert "was not drained" in services("resume", "payments", "typo")[1]
    assert "is drained, but was not listed" in services("drain", "payments", "typo")[1]
    assert "is already drained for longer" in services("drain", "payments", "typo", "--ttl", "5s")[1]


def test_extending_a_drain_gives_no_warning(cluster, services):
    with ServiceRegistry(cluster.store).register("payments", "a:1"):
        for ttl in ("1h", "2h"):
            assert ["", ""] == services("drain", "payments", "a:1", "--ttl", ttl)


def test_an_empty_address_is_refused(cluster, services):
    assert "Usage:" in services("drain", "payments", "", code=2)[1]


def test_an_invalid_drain_fails_with_its_reason(cluster, services):
    cluster.store["services/payments/a:1"] = {}
    assert "nothing would list it again" in services("drain", "payments", "a:1", code=1)[1]
    assert "names of services must be" in services("drain", "a/b", "b:1", code=1)[1]
    assert "--ttl must be" in services("drain", "payments", "b:1", "--ttl", "0", code=1)[1]
    assert [] == list(cluster.store.keys("_replikv/"))


@pytest.mark.parametrize(
    "words",
    ["drain", "drain payments", "payments a:1", "pause payments a:1", "drain a b c", "resume a b --ttl 5s", "--ttl 5s"],
)
def test_invalid_arguments_are_rejected_before_connecting(tmp_path, services, words):
    assert "Usage:" in services(*words.split(), "--data-dir", str(tmp_path), code=2)[1]


def test_control_characters_and_markup_are_shown_as_text(cluster, services):
    with ServiceRegistry(cluster.store).register("[red]a", "\x1b[2J", metadata={"note": "\x9b"}):
        output = services()[0]
    assert "[red]a" in output
    assert not {"\x1b", "\x9b"} & set(output)


def test_a_secret_setting_that_looks_like_an_endpoint_is_masked(tmp_path, services):
    class Database(BaseModel):
        url: SecretStr = SecretStr("")

    cluster = Cluster("a", data_dir=tmp_path, settings=Settings(election_timeout_s=100))
    cluster.bind("team/services/db/", Database())
    with cluster:
        cluster.store.put("team/services/db/url", "postgres://ann:hunter2@db/shop", ttl_s=600)
        assert "db url listed **********" in services("--prefix", "team/", "--data-dir", str(tmp_path))[0]


def test_an_import_leaves_out_the_drains_in_an_export_of_0_6(cluster, tmp_path):
    lines = [
        {"format": "replikv-export", "format-version": 1},
        {"key": "_replikv/drained/1/services/payments/a:1", "value": {}},
        {"key": "kept", "value": 1},
    ]
    (tmp_path / "export.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines), "utf-8")
    assert 0 == main(["import", str(tmp_path / "export.jsonl"), "--prefix", "team/"])
    assert (["team/kept"], []) == (list(cluster.store), list(cluster.store.keys("_replikv/")))


def test_an_address_that_is_listed_despite_its_drain_is_marked(cluster, services):
    """An etcd client writes the endpoint's key without looking for a drain."""
    services("drain", "payments", "a:1")
    cluster.store.put("services/payments/a:1", {}, lease=cluster.store.grant_lease(60))
    assert "drained, but listed" in services()[0]
