"""The commands and the lease table of command version 5 keep their bytes and their meaning.

A golden file has one command or snapshot chunk per line, in hexadecimal. ``REPLIKV_REWRITE=1`` writes missing files.
"""

import os
from pathlib import Path

import pytest

from replikv.machine import commands
from replikv.machine.cluster_settings import Versions, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope
from replikv.machine.lease_commands import encode_checkpoint, encode_renew
from replikv.machine.leases import NUMBERS
from replikv.machine.replica import Replica

GOLDEN = Path(__file__).with_name("golden") / "leases-3"
ONE, TWO = b"\x01", b"\x02"
GRANTED, CHOSEN = 1, 77
CHOSEN_NUMBER, PUT, SHARED, RENEWED, COMPARED, SPARE, REPLACED = NUMBERS[:7]


def on_map(payload):
    return Envelope(CommandKind.MAP, 0, 0, 0, payload).encode()


def on_cluster(payload):
    return Envelope(CommandKind.CLUSTER, 0, 0, 0, payload).encode()


def with_ttl(ttl_ms, payload):
    return on_map(commands.encode_with_ttl(ttl_ms, payload))


LOG = [
    on_cluster(encode_upgrade(Versions(5, 0))),
    on_map(commands.encode_grant(10_000)),
    on_map(commands.encode_grant_chosen(CHOSEN, 20_000)),
    with_ttl(30_000, commands.encode_put(b"put", ONE)),
    with_ttl(40_000, commands.encode_setdefault(b"shared", ONE)),
    with_ttl(50_000, commands.encode_increment(b"renewed", ONE)),
    with_ttl(60_000, commands.encode_compare_and_set(b"compared", None, ONE)),
    with_ttl(70_000, commands.encode_put(b"replaced", ONE)),
    with_ttl(80_000, commands.encode_replace(b"replaced", TWO, 5)),
    on_map(commands.encode_put(b"sharing", TWO, SHARED)),
    on_cluster(
        encode_checkpoint(1000, {CHOSEN_NUMBER: 20_001, PUT: 30_002, SHARED: 40_003, RENEWED: 50_004, SPARE: 70_005})
    ),
    on_cluster(encode_renew([GRANTED, RENEWED])),
    on_cluster(encode_checkpoint(2500, {})),
]


def replay(log):
    replica = Replica()
    replica.apply_many(log)
    return replica


def restore(chunks):
    replica = Replica()
    replica.restore(chunks)
    return replica


def golden(name):
    return [bytes.fromhex(line) for line in (GOLDEN / name).read_text("ascii").splitlines()]


def test_commands_and_snapshots_are_written_byte_for_byte():
    for name, lines in {"commands.hex": LOG, "snapshot.hex": list(replay(LOG).snapshot())}.items():
        if os.environ.get("REPLIKV_REWRITE") and not (GOLDEN / name).exists():
            GOLDEN.mkdir(exist_ok=True)
            (GOLDEN / name).write_text("".join(f"{line.hex()}\n" for line in lines), "ascii", newline="\n")
        assert golden(name) == lines


@pytest.mark.parametrize(("name", "load"), [("commands.hex", replay), ("snapshot.hex", restore)])
def test_leases_are_loaded_with_their_kinds_and_deadlines(name, load):
    replica = load(golden(name))
    leases = replica.map.leases
    key_ttls_ms = {PUT: 30_000, SHARED: 40_000, RENEWED: 50_000, COMPARED: 60_000, REPLACED: 80_000}
    key_ttls_ms[SPARE] = 70_000
    assert {GRANTED: 10_000, CHOSEN: 20_000} | key_ttls_ms == leases.table
    assert {CHOSEN: CHOSEN_NUMBER} == leases.numbers
    assert {PUT: True, SHARED: False, RENEWED: False, COMPARED: True, SPARE: True, REPLACED: True} == leases.key_leases
    assert 2500 == leases.clock_ms
    assert {CHOSEN_NUMBER: 20_001, PUT: 30_002, SHARED: 40_003, SPARE: 70_005} == leases.deadlines_ms
    assert replay(LOG).digest() == replica.digest()

    # Deleting the keys frees only the key leases whose IDs were never used.
    replica.apply(on_map(commands.encode_delete_prefix(b"", 100)))
    assert {GRANTED, CHOSEN, SHARED, RENEWED} == set(leases.table) - set(leases.spare)
