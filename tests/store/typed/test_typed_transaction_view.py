"""``tx.typed``: a typed map inside a transaction."""

import dataclasses

import pytest

from replikv import KEEP, ConfigurationError, EncodingError, SchemaError, TypedEntry


@dataclasses.dataclass
class Quota:
    used: int = 0


@pytest.fixture
def quotas(store):
    return store.typed("quotas/", Quota)


async def test_the_view_shares_the_reads_and_writes_of_its_transaction(store, quotas):
    await quotas.update({"a": Quota(1), "b": Quota(2)})

    def function(tx):
        view = tx.typed(quotas)
        assert TypedEntry("a", Quota(1), 1, 1, 1, None) == view.entry("a")
        view.put("c", Quota(3))
        assert (True, False) == (view.delete("b"), view.delete("b"))
        tx.put("ledger", tx["quotas/c"]["used"])
        assert (Quota(3), Quota(3), None, 0) == (view["c"], view.get("c"), view.get("b"), view.get("b", 0))
        assert (True, False, ["a", "c"], ["c"]) == ("a" in view, "b" in view, list(view), list(view.keys(start="b")))
        assert {"a": Quota(1), "c": Quota(3)} == dict(view.items()) == dict(view)
        assert [Quota(3)] == list(tx.typed(quotas).values(reverse=True, limit=1))
        with pytest.raises(KeyError, match="'b'"):
            view["b"]

    await store.transact(function)
    assert ({"a": Quota(1), "c": Quota(3)}, 3, 2) == (dict(quotas.items()), store["ledger"], store.revision)


async def test_the_view_has_the_typed_maps_keys_in_any_scope(store, quotas):
    await store.scoped("other/").transact(lambda tx: tx.typed(quotas.scoped("eu/")).put("a", Quota(1)))
    assert ["quotas/eu/a"] == list(store)


async def test_an_invalid_write_changes_nothing(store, quotas):
    def function(tx, value):
        tx.put("ledger", 1)
        tx.typed(quotas).put("a", value)

    for value in (Quota("1"), {"used": 1}):
        with pytest.raises(SchemaError, match="'a' cannot be stored"):
            await store.transact(function, value)
    assert 0 == store.revision


async def test_an_invalid_value_raises_unless_it_is_skipped_or_overwritten(store, quotas):
    await store.update({"quotas/a": None, "quotas/b": {"schema-version": 1, "used": 2}})

    def function(tx):
        view, errors = tx.typed(quotas), []
        for read in (view.get, view.__getitem__, view.entry, lambda key: list(view.items(key))):
            with pytest.raises(SchemaError, match="'a' is not a valid Quota"):
                read("a")
        assert [Quota(2)] == list(view.values(on_error=errors.append))
        assert ["a"] == [error.key for error in errors]
        view.put("a", Quota(1))

    await store.transact(function)
    assert Quota(1) == quotas["a"]


async def test_an_old_record_is_upgraded_and_can_keep_its_lease(store):
    quotas = store.typed("quotas/", Quota, version=2, upgrade={1: lambda fields: {"used": fields["count"]}})
    lease = await store.grant_lease(60)
    await store.put("quotas/a", {"schema-version": 1, "count": 4}, lease=lease)
    await store.transact(lambda tx: tx.typed(quotas).put("a", Quota(tx.typed(quotas)["a"].used + 1), lease=KEEP))
    assert ({"schema-version": 2, "used": 5}, lease) == (store["quotas/a"], quotas.entry("a").lease)


async def test_the_view_ends_with_its_transaction(store, quotas):
    tx, view = await store.transact(lambda tx: (tx, tx.typed(quotas)))
    for use in (lambda: tx.typed(quotas), lambda: view.get("a"), view.items, lambda: view.put("a", Quota())):
        with pytest.raises(ConfigurationError, match="has finished"):
            use()


async def test_mistakes_point_to_the_right_call(store):
    for mistake in (Quota, "quotas/", store):
        with pytest.raises(ConfigurationError, match=r"pass the result of store\.typed"):
            await store.transact(lambda tx, mistake: tx.typed(mistake), mistake)
    with pytest.raises(EncodingError, match=r"tx\.typed"):
        await store.transact(lambda tx: tx.put("quotas/a", Quota()))
