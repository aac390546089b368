"""An application's copy of a built-in recipe from 0.6.0 still works.

That release's ``replikv.recipes`` invites such copies, although they call some private members of the store, its
contenders and its leases. Those members must therefore keep their names and arguments.
"""

import importlib
import sys

import pytest
from support.releases import check_out

from replikv import Cluster, Lease, Store

RELEASE = "992b0f6"


@pytest.fixture
def copied(tmp_path, monkeypatch):
    recipes = (check_out(RELEASE, tmp_path / "release") / "replikv/recipes").rename(tmp_path / "copied_recipes")
    for path in recipes.rglob("*.py"):
        path.write_text(path.read_text("utf-8").replace("replikv.recipes", "copied_recipes"), "utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("copied_recipes")
    for name in [name for name in sys.modules if name.startswith("copied_recipes")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("kind", "name"),
    [(Lease, "_abandon"), (Lease, "_start_cleanup_timeout"), (Store, "_operations_max"), (Store, "_ttl_min_s")],
)
def test_a_member_that_the_copies_call_only_in_rare_cases_exists(kind, name):
    assert callable(getattr(kind, name))


@pytest.mark.slow
async def test_copied_recipes_work(autojump_clock, copied):
    async with Cluster("a") as cluster:
        store = cluster.store
        async with (lock := copied.Lock(store, "lock")):
            assert lock.locked()
        assert not lock.locked()

        await copied.Barrier(store, "barrier", 1).wait()

        async with (election := copied.Election(store, "election")).campaign("a"):
            assert "a" == (await election.leader()).value

        registry = copied.ServiceRegistry(store)
        async with registry.register("api", "10.0.0.1:80"):
            assert ["10.0.0.1:80"] == [endpoint.address for endpoint in registry.resolve("api")]

        queue = copied.Queue(store, "queue", max_deliveries=1)
        await queue.put("item")
        with pytest.raises(ValueError, match="failed"):
            async with queue.take():
                raise ValueError("failed")
        assert [("item", "ValueError('failed')")] == [(dead.item, dead.error) for dead in queue.dead_items()]

        calls = []
        schedule = copied.Schedule(cluster)
        schedule.every(hours=1, name="job")(lambda: calls.append("ran"))
        await schedule.run_now("job")
        assert "ran" in calls
