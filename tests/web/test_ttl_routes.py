"""Keys and settings with a TTL in the dashboard's JSON API."""

import dataclasses

import pytest
from pages import FROM_PAGE, mounted, running

from replikv.blocking.recipes import Lock
from replikv.web.reads import LEASES_MAX


@dataclasses.dataclass
class Shop:
    discount: int = 0
    limit: int = 0


@pytest.fixture
def store(cluster):
    return cluster.store


@pytest.fixture
def cluster(tmp_path):
    with running(tmp_path) as cluster:
        cluster.bind("s/", Shop())
        for key in "s/discount", "s/limit":
            cluster.store.put(key, 50, ttl_s=3600)
        yield cluster


@pytest.fixture(params=["in process", "socket"])
def client(request, cluster, tmp_path):
    with mounted(tmp_path if request.param == "socket" else cluster, authorize=lambda _: "admin") as client:
        client.headers.update(FROM_PAGE)
        yield client


def put(client, entry, **members):
    return client.post("api/put", json={"key": entry.key, "value": "40", "revision": entry.mod_revision, **members})


def state(store, key):
    return store[key], store.entry(key).lease


@pytest.mark.parametrize("members", [{}, {"permanent": True}])
def test_a_key_keeps_its_ttl_unless_it_is_made_permanent(client, store, members):
    entry = store.entry("s/discount")
    assert 200 == put(client, entry, **members).status_code
    assert (40, None if members else entry.lease) == state(store, entry.key)


def test_an_expired_key_is_not_recreated(client, store):
    entry = store.entry("s/discount")
    store.revoke_lease(entry.lease)
    for response in put(client, entry), put(client, entry, permanent=True):
        assert (409, True) == (response.status_code, "expired" in response.text)
    assert entry.key not in store


def test_an_edited_lock_still_belongs_to_its_holder(client, store):
    with Lock(store, "migrations"):
        (entry,) = store.entries("locks/")
        assert 200 == put(client, entry).status_code
        assert (40, entry.lease) == state(store, entry.key)
    assert [] == list(store.keys("locks/"))


def test_only_the_chosen_settings_become_permanent_and_an_undo_keeps_the_ttl(client, store):
    lease, changes = store.entry("s/discount").lease, {"s/discount": {"text": "40"}, "s/limit": {"json": "40"}}
    for invalid in True, ["s/limt"], [[]]:
        assert 400 == client.post("api/settings", json={"changes": changes, "permanent": invalid}).status_code
    assert "s/limit" in client.post("api/settings", json={"changes": changes | {"s/limt": {"text": "1"}}}).text
    client.post("api/settings", json={"changes": changes, "permanent": ["s/limit"]})
    assert [(40, lease), (40, None)] == [state(store, key) for key in changes]
    client.post("api/settings/undo", json={"keys": ["s/discount"]})
    assert (50, lease) == state(store, "s/discount")


def test_the_time_left_is_reported_for_a_limited_number_of_leases(client):
    lease = client.get("api/settings").json()["settings"][0]["lease_id"]
    assert lease == client.get("api/key?key=s/discount").json()["entry"]["lease_id"]
    assert lease == client.get("api/keys?internal=0").json()["found"][0]["lease_id"]
    found = client.get(f"api/leases?ids={lease}{',1' * 500}").json()["leases"]
    assert (LEASES_MAX, lease) == (len(found), found[0]["id"])
    assert 3000 < found[0]["remaining_s"] <= 3600
    assert [] == client.get("api/leases?ids=x,,-1,0").json()["leases"]
