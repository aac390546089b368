"""Secrets are collected when the settings change, and an error never misses one because of that."""

import collections
import copy
import dataclasses
import json
import os
import pickle
import sys
import threading
from typing import Any

import pytest
from pydantic import BaseModel, Field, Secret, SecretStr
from support.costs import counting_calls

from replikv import Cluster
from replikv.live_settings.collected import FORMER_SECRETS_MAX
from replikv.masking import HIDDEN
from replikv.testing import override

SECRET = "swordfish"


@dataclasses.dataclass
class Login:
    host: str = "db"
    word: str = dataclasses.field(default="", repr=False, compare=False)


class Vault:
    value = "sealed"

    def get_secret_value(self):
        if self.value is None:
            raise RuntimeError("sealed")
        return self.value


class NamedVault(Vault):
    def __hash__(self):
        return 0


@dataclasses.dataclass
class Tenant:
    word: str = dataclasses.field(default="", repr=False)
    limit: int = 0
    login: Login = dataclasses.field(default_factory=Login)
    spare: Login | None = None
    replicas: list[Login] = dataclasses.field(default_factory=lambda: [Login()])
    options: dict[str, Any] = dataclasses.field(default_factory=lambda: {"mail": ({"user": "ann"},)})
    wrapped: Any = dataclasses.field(default_factory=lambda: Secret[list]([]))
    vault: Any = dataclasses.field(default_factory=Vault, repr=False)
    named: Any = dataclasses.field(default_factory=NamedVault, repr=False)
    extra: str = "{}"
    brokers: list[str] = dataclasses.field(default_factory=list)
    text: Any = dataclasses.field(default_factory=lambda: collections.UserList(["x"]), repr=False)


class Strict(BaseModel):
    word: SecretStr = Field(SecretStr("x" * 20), min_length=20)


class Outer(BaseModel):
    host: str = ""
    inner: Strict = Strict()


def is_masked(cluster, secret=SECRET):
    return secret not in cluster.job_host.redact(f"bad {secret}") and cluster.job_host.redact("bad") == "bad"


MODIFICATIONS = {
    "assignment": lambda tenant: setattr(tenant, "word", SECRET),
    "nested assignment": lambda tenant: setattr(tenant.login, "word", SECRET),
    "equal object": lambda tenant: setattr(tenant, "login", Login(word=SECRET)),
    "optional object": lambda tenant: setattr(tenant, "spare", Login(word=SECRET)),
    "append": lambda tenant: tenant.replicas.append(Login(word=SECRET)),
    "object in a list": lambda tenant: setattr(tenant.replicas[0], "word", SECRET),
    "new credential": lambda tenant: tenant.options["mail"][0].update(password=SECRET),
    "inside a secret": lambda tenant: tenant.wrapped.get_secret_value().append(SECRET),
    "own wrapper": lambda tenant: setattr(tenant.vault, "value", SECRET),
    "hashable wrapper": lambda tenant: setattr(tenant.named, "value", SECRET),
    "JSON text": lambda tenant: setattr(tenant, "extra", json.dumps({"password": SECRET})),
    "JSON text in a list": lambda tenant: tenant.brokers.append(json.dumps({"password": SECRET})),
    "restored state": lambda tenant: setattr(tenant, "__dict__", vars(copy.deepcopy(Tenant(word=SECRET)))),
    "unpickled object": lambda tenant: setattr(tenant, "login", pickle.loads(pickle.dumps(Login(word=SECRET)))),
    "unknown class": lambda tenant: tenant.text.append(SECRET),
}


@pytest.mark.parametrize("name", MODIFICATIONS)
@pytest.mark.parametrize("is_replaced", [False, True], ids=["current", "replaced"])
async def test_a_secret_that_the_application_puts_in_the_object_is_masked(name, is_replaced, autojump_clock):
    async with Cluster("a") as cluster:
        *_, tenant = [cluster.bind(f"t/{number}/", Tenant()) for number in range(3)]
        await cluster.store.put("t/2/login/host", "other")
        assert not is_masked(cluster)
        MODIFICATIONS[name](tenant)
        if is_replaced:
            values = {"word": "a", "login/word": "b", "spare/word": "c", "replicas": [], "options": {}, "vault": None}
            await cluster.store.scoped("t/2/").update(
                values | {"wrapped": None, "text": None, "named": None, "extra": "", "brokers": ["a"]}
            )
        quoted = str(["x", SECRET]) if name == "unknown class" else SECRET
        assert HIDDEN == cluster.job_host.redact(quoted)


async def test_a_secret_is_masked_after_an_override_and_a_restart(autojump_clock):
    cluster = Cluster("a")
    tenant = cluster.bind("t/", Tenant(word="original"))
    for word in "first run", "second run":
        async with cluster:
            await cluster.store.put("t/word", word)
            with override(tenant, word=f"overridden {word}"):
                pass
    assert all(is_masked(cluster, word) for word in ["original", "first run", "second run", "overridden first run"])


@pytest.mark.parametrize(("key", "value"), [("inner/word", SECRET), ("inner", {"word": SECRET, "other": "visible"})])
async def test_a_stored_secret_is_masked_although_the_class_rejects_it(key, value, autojump_clock):
    async with Cluster("a") as cluster:
        await cluster.store.put(f"s/{key}", value)
        cluster.bind("s/", Outer())
        assert f"{HIDDEN} visible" == cluster.job_host.redact(f"{SECRET} visible")
        await cluster.store.delete(f"s/{key}")
        assert is_masked(cluster)


async def test_an_old_secret_is_forgotten_unless_a_field_still_has_it(autojump_clock):
    async with Cluster("a") as cluster:
        for prefix in "a/", "b/":
            cluster.bind(prefix, Tenant(word="original"))
        await cluster.store.update({"a/word": SECRET, "a/login/word": SECRET, "b/word": SECRET})
        for number in range(FORMER_SECRETS_MAX + 2):
            await cluster.store.update({"a/word": f"<{number}>", "a/login/word": f"<{number}>"})
        expected = {"original": True, SECRET: True, "<0>": False, "<1>": True}
        assert expected == {word: is_masked(cluster, word) for word in expected}


@pytest.mark.parametrize("way", ["in place", "assignment", "another field"])
async def test_a_rotated_secret_is_remembered_however_often_something_else_changes(way, autojump_clock):
    async with Cluster("a") as cluster:
        tenant = cluster.bind("t/", Tenant())
        for password in SECRET, "rotated":
            await cluster.store.put("t/options", {"password": password})
        for number in range(FORMER_SECRETS_MAX + 2):
            token = f"<token {number}>"
            if way == "in place":
                tenant.options["token"] = token
            elif way == "assignment":
                tenant.options = {"token": token}
            else:
                await cluster.store.put("t/word", token)
            assert is_masked(cluster, token)
        assert (True, False) == (is_masked(cluster), is_masked(cluster, "<token 0>"))


@pytest.mark.parametrize("is_secret", [False, True])
@pytest.mark.parametrize("wrap", [lambda each: each, lambda each: [each], lambda each: {"token": each}])
def test_a_wrapper_that_fails_hides_no_errors_and_is_asked_again(is_secret, wrap):
    cluster, vault = Cluster("a"), Vault()
    vault.value = None
    kind = dataclasses.make_dataclass("Lazy", [("value", Any, dataclasses.field(repr=not is_secret))])
    cluster.bind("t/", kind(wrap(vault)))
    assert "bad" == cluster.job_host.redact("bad")
    for vault.value in SECRET, None:
        assert is_masked(cluster) or not is_secret
        assert "bad" == cluster.job_host.redact("bad")


def test_errors_are_hidden_only_while_a_secret_cannot_be_examined():
    cluster = Cluster("a")
    tenant = cluster.bind("t/", Tenant())
    tenant.replicas.append(tenant.replicas)
    assert "the error is hidden" in cluster.job_host.redact("bad")
    tenant.replicas[1] = Login(word=SECRET)
    assert is_masked(cluster)


async def test_neither_an_error_nor_a_change_visits_the_other_tenants(autojump_clock):
    kind = dataclasses.make_dataclass("Small", [("keys", dict[str, SecretStr]), ("api_token", str)])
    costs = []
    for count in 105, 200:
        async with Cluster("a") as cluster:
            for number in range(count):
                cluster.bind(f"t/{number}/", kind({"mail": SecretStr(f"{number:03}-key")}, f"sk_live_{number:03}"))
            with counting_calls() as calls:
                await cluster.store.put("t/7/api_token", "sk_live_new")
                assert f"{HIDDEN} {HIDDEN}" == cluster.job_host.redact("sk_live_new 100-key")
            costs.append(calls.total())
    assert costs[1] < costs[0] + 90


def test_each_thread_finds_the_secret_that_it_has_just_assigned():
    cluster, missed = Cluster("a"), []
    shared = cluster.bind("t/", Tenant())

    def work(name, assign):
        for number in range(100):
            assign(secret := f"<{name} {number}>")
            if not is_masked(cluster, secret):
                missed.append(secret)

    ways = {
        "field": lambda secret: setattr(shared, "word", secret),
        "nested": lambda secret: setattr(shared, "login", Login(word=secret)),
        "list": lambda secret: shared.replicas.__setitem__(0, Login(word=secret)),
        "bind": lambda secret: cluster.bind(f"{secret}/", Login(word=secret)),
    }
    threads, interval = [threading.Thread(target=work, args=way) for way in ways.items()], sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        sys.setswitchinterval(interval)
    assert [] == missed


@pytest.mark.posix("forks")
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_child_masks_inherited_and_new_secrets():
    cluster = Cluster("a")
    tenant = cluster.bind("t/", Tenant(word="inherited"))
    if (pid := os.fork()) == 0:
        code = 1
        try:
            tenant.word = SECRET
            code = int(not (is_masked(cluster) and is_masked(cluster, "inherited")))
        finally:
            os._exit(code)
    assert (0, False) == (os.waitpid(pid, 0)[1], is_masked(cluster))
