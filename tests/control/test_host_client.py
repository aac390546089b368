"""The CLI validates, lists and masks the settings of every process on the host, whichever of them started first."""

import contextlib
import json
import os
import socket
from pathlib import Path

import pytest
from pydantic import BaseModel, SecretStr
from support.control_sockets import write_address_file
from support.projects import SMALL, Shop, project  # noqa: F401

from replikv import ConfigurationError, SchemaError
from replikv.blocking import Cluster
from replikv.cli import main
from replikv.control.host_client import HostClient
from replikv.control.notices import post_notice, read_notices

SOCKET = Path(".replikv/local/control.sock")


class Mail(BaseModel):
    port: int = 25
    password: SecretStr = SecretStr("")


class NewerShop(BaseModel):
    discount: int = 0
    banner: str = ""
    tax: int = 0


@pytest.fixture
def start(project):  # noqa: F811
    def start(**bound):
        cluster = Cluster.from_env(settings=SMALL)
        for prefix, settings in bound.items():
            cluster.bind(f"{prefix}/", settings)
        return stack.enter_context(cluster)

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture
def store(start):
    """The store of the first process, which has bound nothing. Two others have each bound one prefix."""
    first, _, _ = start(), start(shop=Shop()), start(mail=Mail())
    return first.store


@pytest.fixture
def cli(capsys):
    def run(line, status=0):
        code, output = main(line.split()), capsys.readouterr()
        assert status in (None, code), output
        return output.out + output.err

    return run


def test_put_is_validated_by_the_process_that_has_bound_the_key(store, cli):
    assert "shop/discount" in cli("put shop/discount many", 1)
    assert "mail/port" in cli("put mail/port high", 1)
    assert "closest match is shop/discount" in cli("put shop/discuont 1", 1)
    for key in ("shop/discount", "mail/port", "other"):
        cli(f"put {key} 7")
    store.barrier()
    assert {"shop/discount": 7, "mail/port": 7, "other": 7} == dict(store)


def test_settings_are_listed_attributed_and_undone(store, cli):
    cli("put mail/port 587 -m submission")
    listed = [json.loads(line)["key"] for line in cli("settings --json").splitlines()]
    assert ["mail/password", "mail/port", "shop/banner", "shop/discount"] == sorted(listed)
    assert "submission" in cli("settings history mail/port")
    cli("settings undo mail/port")
    assert store.get("mail/port") is None


def test_secrets_are_masked(store, cli):
    store["mail/password"] = "swordfish"
    for line in ("get mail/password", "ls --json", "ls mail/ --json", "settings"):
        assert "swordfish" not in cli(line, None)
    with HostClient(SOCKET) as peer, contextlib.closing(peer.items("watch", snapshot=True)) as changes:
        assert next(filter(None, changes))["secret"]
        assert "swordfish" not in repr([peer.call("search"), peer.call("changes")])


def test_a_write_that_spans_processes_is_validated_by_each(store, cli):
    Path("invalid.toml").write_text("shop.discount = 1\nmail.port = 'high'\n", "utf-8")
    assert "mail/port" in cli("import invalid.toml", 1)
    with HostClient(SOCKET) as peer:
        with pytest.raises(SchemaError):
            peer.call("update", values={"shop/discount": 1, "mail/port": "high"})
        with pytest.raises(ConfigurationError, match="separately"):
            peer.call("undo_settings", keys=["shop/discount", "mail/port"])
    Path("valid.toml").write_text("other = 1\nshop.banner = 1.10\nmail.port = 2\n", "utf-8")
    cli("import valid.toml")
    store.barrier()
    assert {"other": 1, "shop/banner": "1.10", "mail/port": 2} == dict(store)


def test_doctor_reports_a_value_that_another_process_rejects(store, cli):
    store["mail/port"] = "high"
    cli("get mail/port")  # waits until that process has the value
    assert "mail/port" in cli("doctor", 1)


def test_a_field_that_only_the_newer_program_has_can_be_set(start, cli):
    start(shop=Shop())
    start(shop=(settings := NewerShop()))
    cli("put shop/tax 19")
    assert 19 == settings.tax
    assert 3 == len(cli("settings --json").splitlines())
    with HostClient(SOCKET) as peer:
        peer.call("update", values={"shop/discount": 1, "shop/tax": 7})
    assert (1, 7) == (settings.discount, settings.tax)


@pytest.mark.slow
@pytest.mark.usefixtures("store")
def test_a_stalled_worker_is_left_out(cli):
    (slot := SOCKET.parent.absolute() / "workers/9").mkdir()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        write_address_file(slot / "control.sock", silent)
        assert "shop/discount" in cli("put shop/discount many", 1)


def test_the_notice_of_a_killed_worker_expires(tmp_path):
    (slot := tmp_path / "workers/2").mkdir(parents=True)
    post_notice(slot, "a finding")
    assert ["a finding"] == read_notices(tmp_path)
    os.utime(slot / "notice", (0, 0))
    assert [] == read_notices(tmp_path)
