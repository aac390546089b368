"""A pydantic private attribute whose default factory reads the fields follows them."""

import json
import threading

import pytest
from pydantic import BaseModel, PrivateAttr, create_model

from replikv import Cluster, SchemaError
from replikv.testing import override


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


class Pool:
    def __init__(self, host):
        if host == "unknown":
            raise ValueError("no such host")
        self.host = host


class Upstream(BaseModel, frozen=True):
    host: str = "old"
    port: int = 80
    tls: bool = False
    _scheme: str = PrivateAttr("http")
    _url: str = PrivateAttr(default_factory=lambda data: f"{data['_scheme']}://{data['host']}/")
    _health: str = PrivateAttr(default_factory=lambda data: data["_url"] + "health")
    _pool: Pool = PrivateAttr(default_factory=lambda data: Pool(data["host"]))
    _pools: dict = PrivateAttr(default_factory=lambda data: {"main": Pool(data["host"])})
    _port: int | None = PrivateAttr(default_factory=lambda data: data["port"] if data["tls"] else None)
    _lock: object = PrivateAttr(default_factory=lambda _: threading.Lock())
    _label: str = ""

    def model_post_init(self, context):
        self._label = f"{self._url}:{self.port}"


async def test_the_attributes_are_those_of_a_new_object(cluster):
    upstream, values = cluster.bind("s/", Upstream()), {}
    for name, value in [("host", "new"), ("port", 1), ("tls", True), ("port", 2), ("host", None), ("tls", None)]:
        await (cluster.store.delete(f"s/{name}") if value is None else cluster.store.put(f"s/{name}", value))
        values[name] = value
        new = Upstream(**{name: value for name, value in values.items() if value is not None})
        for attribute in ("_url", "_health", "_port", "_label"):
            assert getattr(new, attribute) == getattr(upstream, attribute)
        assert new.host == upstream._pool.host == upstream._pools["main"].host
    assert [] == cluster.doctor()


async def test_an_object_is_kept_unless_its_factory_reads_the_changed_field(cluster):
    upstream = Upstream()
    pool, lock = upstream._pool, upstream._lock
    cluster.bind("s/", upstream)
    await cluster.store.put("s/port", 1)
    assert upstream._pool is pool
    await cluster.store.put("s/host", "new")
    assert (pool := upstream._pool).host == "new"
    await cluster.store.put("s/port", 2)
    assert (upstream._pool, upstream._lock) == (pool, lock)


async def test_a_value_that_the_factory_rejects_is_refused(cluster):
    upstream = cluster.bind("s/", Upstream())
    with pytest.raises(SchemaError, match="no such host"):
        await cluster.store.put("s/host", "unknown")
    assert "http://old/" == upstream._url


@pytest.mark.parametrize(
    "factory",
    [
        json.dumps,
        lambda data: f"{data}",
        lambda data: data,
        lambda data: data | {"more": 1},
        lambda data: data.get("host"),
        lambda data: data["host"] if isinstance(data, dict) else None,
        lambda data: "{host}".format(**data),
        lambda data: lambda: data["host"],
    ],
)
async def test_a_factory_gets_a_dict_that_it_may_use_in_any_way(cluster, factory):
    class Model(BaseModel):
        host: str = "old"
        _made: object = PrivateAttr(default_factory=lambda data: factory(data))

    def result(model):
        return model._made() if callable(model._made) else model._made

    model = cluster.bind("s/", Model())
    await cluster.store.put("s/host", "new")
    assert repr(result(Model(host="new"))) == repr(result(model))


async def test_a_hook_starts_from_the_factorys_result(cluster):
    class Model(BaseModel):
        host: str = "old"
        port: int = 80
        _url: str = PrivateAttr(default_factory=lambda data: data["host"])
        _hosts: list = PrivateAttr(default_factory=lambda data: [data["host"]])

        def model_post_init(self, context):
            self._url += f":{self.port}"
            self._hosts.append(self.port)

    model = cluster.bind("s/", Model())
    await cluster.store.put("s/port", 1)
    assert ("old:1", ["old", 1]) == (model._url, model._hosts)
    await cluster.store.put("s/host", "new")
    assert ("new:1", ["new", 1]) == (model._url, model._hosts)
    assert [] == cluster.doctor()


async def test_a_container_that_a_hook_only_reads_keeps_its_contents(cluster):
    class Model(BaseModel):
        host: str = "old"
        limit: int = 10
        _cache: dict = PrivateAttr(default_factory=lambda _: {})
        _hits: dict = PrivateAttr(default_factory=lambda data: {data["host"]: 0})
        _client: tuple = PrivateAttr(default_factory=lambda data: (data["host"], data["_cache"]))

        def model_post_init(self, context):
            assert len(self._hits) + len(self._cache) < self.limit

    model = cluster.bind("s/", Model())
    for limit in (20, 30):
        model._hits[limit] = model._cache[limit] = 1
        await cluster.store.put("s/limit", limit)
    assert ({"old": 0, 20: 1, 30: 1}, {20: 1, 30: 1}) == (model._hits, model._cache)
    await cluster.store.put("s/host", "new")
    assert ({"new": 0}, "new") == (model._hits, model._client[0])
    assert model._client[1] is model._cache
    model._hits["later"] = 1
    await cluster.store.put("s/limit", 40)
    assert {"new": 0, "later": 1} == model._hits


async def test_a_hook_may_fill_a_container_that_holds_a_pool(cluster):
    class Model(BaseModel):
        host: str = "old"
        limit: int = 10
        _parts: dict = PrivateAttr(default_factory=lambda data: {"pool": Pool(data["host"])})

        def model_post_init(self, context):
            self._parts["limit"] = self.limit

    model = cluster.bind("s/", Model())
    pool = model._parts["pool"]
    await cluster.store.put("s/limit", 20)
    assert {"pool": pool, "limit": 20} == model._parts
    await cluster.store.put("s/host", "new")
    assert ("new", 20, []) == (model._parts["pool"].host, model._parts["limit"], cluster.doctor())


async def test_a_nested_model_that_was_created_later_keeps_its_state(cluster):
    shop = cluster.bind("s/", create_model("Shop", upstream=(Upstream | None, None))())
    await cluster.store.put("s/upstream", {"host": "first"})
    pools, lock = shop.upstream._pools, shop.upstream._lock
    pools["added"] = None
    await cluster.store.put("s/upstream/port", 1)
    assert shop.upstream._pools is pools
    assert shop.upstream._lock is lock


@pytest.mark.parametrize("injected", ["a fake", Pool("injected")], ids=type)
async def test_a_value_that_the_application_supplied_is_kept_and_reported(cluster, injected):
    class Model(BaseModel):
        host: str = "old"
        _pool: object = PrivateAttr(default_factory=lambda data: Pool(data["host"]))

        def __init__(self, pool):
            super().__init__()
            self._pool = pool

    model = cluster.bind("s/", Model(injected))
    await cluster.store.put("s/host", "new")
    assert model._pool is injected
    (finding,) = cluster.doctor()
    assert "default factory of _pool returns, so bind does not recompute it" in finding


async def test_an_entry_that_init_added_is_kept_and_reported(cluster):
    class Model(BaseModel):
        host: str = "old"
        _headers: dict = PrivateAttr(default_factory=lambda data: {"Host": data["host"]})

        def __init__(self, user):
            super().__init__()
            self._headers["From"] = user

    model = cluster.bind("s/", Model("ann"))
    await cluster.store.put("s/host", "new")
    assert ("ann", 1) == (model._headers["From"], len(cluster.doctor()))


@pytest.mark.parametrize("initial", [Upstream(), None])
async def test_a_nested_model_follows_its_fields(cluster, initial):
    shop = cluster.bind("s/", create_model("Shop", upstream=Upstream | None)(upstream=initial))
    for host in ("first", "second"):
        await cluster.store.put("s/upstream/host", host)
        assert f"http://{host}/health" == shop.upstream._health


def test_an_override_recomputes_them():
    upstream = Upstream()
    with override(upstream, host="test"):
        assert "http://test/" == upstream._url
    assert "http://old/" == upstream._url
