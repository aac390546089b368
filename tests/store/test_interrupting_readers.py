"""Reads from signal handlers, finalizers and other threads can interrupt the peer anywhere without crashing it."""

import itertools

import pytest
import trio
from support.clusters import peer_of
from support.interrupting import at_each_collection, at_each_line

from replikv import Cluster, Delete, Put, Settings
from replikv.machine.history import keyspace_chunks
from replikv.machine.keyspace import Keyspace


async def test_iterators_can_be_dropped_and_created_during_a_compaction(autojump_clock) -> None:
    """The remaining iterators keep their revision, which is freed once the last of them is dropped."""
    keyspace = Keyspace()
    keyspace.put("key", b"1")
    scans = [keyspace.scan() for _ in range(3000)]
    keyspace.put("key", b"2")
    newer: list[object] = []

    def interrupt() -> None:
        del scans[1:3]
        newer.append(keyspace.scan())

    with at_each_collection(interrupt):
        keyspace.compact(2)
    assert [b"1"] == [record[-1:] for _, record in scans[0]]
    scans.clear()
    keyspace.trim(10)
    assert 2 == keyspace.physical_floor


async def test_a_key_can_be_changed_during_a_read_of_its_past_version(autojump_clock) -> None:
    """Another thread may run during any garbage collection, so the reader must hold nothing that a write needs."""
    keyspace = Keyspace()

    def change() -> None:
        keyspace.commit([("key", None, 0)])
        keyspace.put("key", b"new")

    keyspace.put("key", b"old")
    first = keyspace.get("key")
    change()
    with at_each_collection(change):
        found = [keyspace.version_at("key", 1) for _ in range(20)]
    assert [first] * 20 == found
    assert 0 == keyspace.sequence % 2


async def test_dropping_an_iterator_runs_no_python_code(autojump_clock) -> None:
    """A signal handler could run in that code, and Python would ignore its KeyboardInterrupt."""
    async with Cluster("a") as cluster:
        await cluster.store.update({"a": 1, "b": 2})
        iterators = [cluster.store.items(), cluster.store.keys()]
        next(iterators[0])
        lines: list[None] = []
        with at_each_line(("replikv",), lambda: lines.append(None)):
            iterators.clear()
        assert ([], {}) == (lines, peer_of(cluster).replica.keyspace._breakable_pins)


@pytest.mark.portable
async def test_a_read_that_interrupts_a_write_at_any_line_sees_a_single_revision(autojump_clock) -> None:
    """This covers puts, deletes, transactions and compactions."""
    async with Cluster("a", settings=Settings(history_revisions=2)) as cluster:
        store = cluster.store
        states: list[dict[str, int]] = [{}, {"a": 0, "b": 0, "c": 0}]
        await store.update(states[1])
        keyspace = peer_of(cluster).replica.keyspace
        turns = set()

        def read() -> None:
            if keyspace.sequence % 2 == 0:
                return
            turns.add(keyspace.sequence)
            state, before = states[store.revision], store.revision - 1
            assert state == {key: store[key] for key in "abcd" * 3 if key in store}
            assert sorted(state.items()) == list(store.items())
            assert (len(state), int("b" in state)) == (len(store), store.count("b"))
            assert sorted(states[before].items())[::-1] == list(store.items(revision=before, reverse=True))
            assert len(states[before]) == store.count(revision=before)

        with at_each_line(("replikv.machine.keyspace", "replikv.machine.sorted_keys"), read):
            for number, (gone, new) in enumerate(["bd", "db"], 1):
                states.append({"a": number, "c": number, new: number})
                await store.txn([], [Put("a", number), Delete(gone), Put(new, number), Put("c", number)])
                states.append(states[-1] | {"a": -number})
                await store.put("a", -number)
                await trio.sleep(1)
                assert states[-1] == {key: store[key] for key in store}
        assert keyspace.physical_floor > 0
        assert len(turns) >= 6


@pytest.mark.parametrize("reverse", [False, True])
async def test_an_iterator_that_interrupts_a_write_neither_repeats_nor_skips_keys(
    reverse: bool, autojump_clock
) -> None:
    async with Cluster("a") as cluster:
        store = cluster.store
        state = {f"{number:02}": number for number in range(99)}
        await store.update(state)
        keyspace = peer_of(cluster).replica.keyspace
        items = store.items(reverse=reverse)
        found = [next(items)]
        with at_each_line(("replikv.machine",), lambda: found.extend(itertools.islice(items, keyspace.sequence % 2))):
            await store.delete_prefix("5")
        assert sorted(state.items(), reverse=reverse) == found


async def test_reads_stay_consistent_while_a_snapshot_replaces_the_map(autojump_clock) -> None:
    """Cached and uncached reads switch to the snapshot's values at the same moment."""
    async with Cluster("a") as cluster:
        store, machine = cluster.store, peer_of(cluster).replica.map
        await store.put("key", "of the snapshot")
        chunks = [chunk for chunk in keyspace_chunks(machine.keyspace) if chunk]
        await store.put("key", "replaced")
        seen: set[tuple[str, str]] = set()
        with at_each_line(("replikv.machine.keyvalue",), lambda: seen.add((store["key"], store.entry("key").value))):
            machine.restore(chunks)
        assert {("replaced",) * 2, ("of the snapshot",) * 2} == seen
