"""The map of ``replikv.blocking`` is a MutableMapping that behaves like a dict."""

import copy
import dataclasses
import json
import pickle
import threading
from collections.abc import Iterator, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from mapping_steps import outcome, steps

from replikv.blocking import Cluster, EncodingError, Transaction


@dataclasses.dataclass
class Flag:
    on: bool
    share: int = 100


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster("a") as cluster:
        yield cluster


@pytest.mark.parametrize("kind", ["whole", "scoped", "typed"])
def test_a_map_behaves_like_a_dict(kind: str, cluster: Cluster) -> None:
    """Each method returns or raises what a dict's would, and leaves the same contents."""
    cluster.store.clear()
    ours: Any = {
        "whole": cluster.store,
        "scoped": cluster.store.scoped("scope/"),
        "typed": cluster.store.typed("typed/", Flag),
    }[kind]
    assert isinstance(ours, MutableMapping)
    values = [Flag(on=True), Flag(on=False), Flag(on=True, share=5)] if kind == "typed" else [{"on": True}, 2.5, "c"]
    plain: dict[str, Any] = {}
    for number, step in enumerate(steps(*values)):
        assert outcome(step, plain) == outcome(step, ours), f"step {number}"
        assert plain == dict(ours.items()), f"step {number}"


def test_pickling_or_copying_a_map_raises_type_error(cluster: Cluster) -> None:
    """The error suggests passing plain data, which can also be serialized as JSON."""
    cluster.store["a"] = 1
    for attempt in (pickle.dumps, copy.copy, copy.deepcopy):
        for thing in (cluster, cluster.store, cluster.store.typed("typed/", Flag)):
            with pytest.raises(TypeError, match=r"pass plain data, such as dict\(store.items\(\)\)"):
                attempt(thing)
    assert {"a": 1} == json.loads(json.dumps(dict(cluster.store)))


def test_an_update_is_atomic_and_has_a_revision(cluster: Cluster) -> None:
    """All changes share one revision. If any value cannot be encoded, nothing is changed."""
    store = cluster.store
    revision = store.update([("a", 1)], b=2)
    assert [revision, revision] == [store.entry(key).mod_revision for key in "ab"]
    with pytest.raises(EncodingError):
        store.update(a=3, b=object())
    assert (1, 2) == (store["a"], store["b"])


KEYS, READERS = 200, 3


@pytest.mark.portable
def test_a_scan_sees_one_revision_from_every_thread(cluster: Cluster) -> None:
    """Threads scan the map while transactions repeatedly replace all of its keys."""
    store = cluster.store.scoped("scan/")
    store.update({f"{number:04}": 0 for number in range(KEYS)})
    begun = threading.Barrier(READERS + 1)
    done = threading.Event()

    def read() -> int:
        begun.wait()
        scans = 0
        while not done.is_set() or not scans:
            keys, items, values = [*store.keys()], [*store.items()], [*store.values()]
            assert (KEYS, KEYS) == (len(keys), len(store))
            assert (KEYS, 1) == (len(items), len({value for _, value in items}))
            assert (KEYS, 1) == (len(values), len({*values}))
            scans += 1
        return scans

    with ThreadPoolExecutor(READERS) as pool:
        readers = [pool.submit(read) for _ in range(READERS)]
        begun.wait()
        for turn in range(1, 10):
            shift = turn % 2 * KEYS
            store.transact(replace_all, turn, range(shift, shift + KEYS))
        done.set()
        assert all(reader.result() for reader in readers)


def replace_all(tx: Transaction, value: int, numbers: range) -> None:
    for key in tx.keys():  # noqa: SIM118
        tx.delete(key)
    for number in numbers:
        tx.put(f"{number:04}", value)
