"""Secrets, ``no_auth`` and new variables in a cluster that still has members of the previous release."""

import importlib
import re
from pathlib import Path

import pytest
import trio
from certificates import contexts
from support.mixed_releases import SETTINGS, release
from support.releases import LATEST
from support.tiers import long
from wiretap import MARKER, serving, tapped, use_every_purpose

import replikv
from replikv.cluster import environment
from replikv.demo.ports import HOST, free_ports
from replikv.transport.handshake import Handshake
from replikv.transport.tcp import unencrypted_notices
from replikv.transport.version1.frame_macs import frame_keys
from replikv.transport.wire import FrameDecoder

pytestmark = pytest.mark.slow

SECRET = "a secret for this test only"
QUICK = SETTINGS | {
    "heartbeat_interval_s": 0.05,
    "election_timeout_s": 0.4,
    "reconnect_delay_s": 0.01,
    "reconnect_delay_max_s": 0.05,
}


def connect(dialer, dialer_secret, responder, responder_secret) -> bool:
    """Return whether the handshakes of two packages agree on their keys."""

    def side(package, node_id, secret):
        base, handshake, authentication = (
            importlib.import_module(f"{package.__name__}.transport.{name}")
            for name in ("base", "handshake", "authentication")
        )
        hello = base.Hello(cluster_id="c", node_id=node_id, incarnation=node_id)
        return handshake, hello, authentication.SharedSecret(secret)

    handshake, hello, secret = side(dialer, "a", dialer_secret)
    sender = handshake.Initiator(hello, "frames", lambda _: None, secret)
    handshake, hello, secret = side(responder, "b", responder_secret)
    receiver = handshake.Responder(hello, lambda *_: None, secret)
    data = sender.start()
    while data and receiver.refusal is None:
        data = b"".join(receiver.receive(body) for body in FrameDecoder(4096).feed(data))
        sender, receiver = receiver, sender
    if not (sender.established and receiver.established):
        return False
    ours, theirs = (sender, receiver) if isinstance(sender, Handshake) else (receiver, sender)
    return frame_keys(ours)[::-1] == theirs.keys


FOUR = [f"{SECRET} {number}\r\n" for number in range(4)]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (SECRET + "\n", SECRET + "\n"),
        (SECRET + "\r\n", SECRET.encode() + b"\r\n"),
        (SECRET, SECRET + "\n"),
        (SECRET + "\n\n", SECRET + "\n\n"),
        (b"\xff" * 15 + b"\n", b"\xff" * 15 + b"\n"),
        (b"\xff" * 31 + b"\r", b"\xff" * 31 + b"\r"),
        (FOUR[1], FOUR[:2]),
        (FOUR[1].strip(), FOUR[:2]),
        (FOUR[3], FOUR),
        (FOUR, FOUR[3]),
    ],
)
def test_the_previous_release_connects_in_both_directions_with_a_secret_that_has_a_line_ending(old, new):
    assert connect(release(LATEST), old, replikv, new)
    assert connect(replikv, new, release(LATEST), old)


@pytest.mark.parametrize("tls", [False, True], ids=["secret", "secret and certificates"])
async def test_a_transport_of_the_previous_release_connects_in_both_directions(tls):
    """It cannot encrypt without certificates, and the current transport then reports that."""
    credentials = {"secret": SECRET, "tls": contexts() if tls else None}
    async with serving("new", **credentials) as new, serving("old", package=release(LATEST), **credentials) as old:
        for dialer, responder in ((new, old), (old, new)):
            async with tapped(responder.address) as tap:
                await use_every_purpose(dialer, responder, tap.address)
                assert (not tls) == tap.saw(MARKER)
                names = [notice.split()[2] for notice in unencrypted_notices(new.transport)]
                assert ([] if tls else ["old"]) == names


OPEN, BOTH, CLOSED = {"no_auth": True}, {"no_auth": True, "secret": SECRET}, {"secret": SECRET}


@pytest.mark.parametrize(
    ("rounds", "is_durable"),
    [
        pytest.param([OPEN, BOTH, CLOSED], True, id="as documented"),
        long([OPEN, BOTH, CLOSED], False, id="in memory"),
        long([BOTH, CLOSED], True, id="with the secret from the start"),
        long([BOTH, CLOSED, BOTH, None], True, id="and back again"),
    ],
)
async def test_an_open_cluster_upgrades_and_gets_a_secret_in_rolling_restarts(tmp_path, rounds, is_durable):
    """Both other hosts accept writes while one is down, and that one becomes ready before the next is stopped."""
    members = {name: f"{HOST}:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    running, written = {}, []

    async def start(name, arguments):
        package = release(LATEST) if arguments is None else replikv
        place = {"members": members, "join": True, "data_dir": tmp_path / name if is_durable else None}
        running[name] = package.Cluster(name, settings=package.Settings(**QUICK), **place, **arguments or {})
        await nursery.start(running[name].run)

    async def write_everywhere():
        for cluster in running.values():
            written.append(key := f"key/{len(written):03}")
            await cluster.store.put(key, 1)

    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            async with trio.open_nursery() as starting:
                for name in members:
                    starting.start_soon(start, name, None)
            for arguments in rounds:
                for name in members:
                    for cluster in running.values():
                        await cluster.wait_ready()
                    await running.pop(name).shutdown()
                    await write_everywhere()
                    await start(name, arguments)
                    await running[name].wait_ready()
                    await write_everywhere()
            for cluster in running.values():
                await cluster.store.barrier()
                assert all(key in cluster.store for key in written)
            if rounds[-1] is CLOSED:
                stranger = replikv.Cluster("z", address=f"{HOST}:{free_ports(1)[0]}", join=list(members.values()))
                with pytest.raises(replikv.AuthenticationError):
                    await stranger.run()
            nursery.cancel_scope.cancel()


def variables_in(package) -> set[str]:
    """Return the variables that a package's source names, in full or after ``PREFIX``."""
    source = "".join(path.read_text("utf-8") for path in Path(package.__file__).parent.rglob("*.py"))
    names = re.findall(r'(?:\bREPLIKV_|\{PREFIX\}|\bPREFIX \+ ")([A-Z][A-Z_]*[A-Z])\b', source)
    return {f"REPLIKV_{name}" for name in names}


async def test_the_previous_release_starts_beside_every_variable_that_this_one_adds(tmp_path, monkeypatch):
    """It refuses names that resemble its own, and a variable is set before an upgrade and outlives a rollback."""
    old = release(LATEST)
    current = variables_in(replikv) | {f"REPLIKV_{name}" for name in environment.VARIABLES}
    monkeypatch.chdir(tmp_path)
    for name in current - variables_in(old):
        monkeypatch.setenv(name, "true")
    old.Cluster.from_env()  # an argument would turn off the check of the names that resemble its variable
    async with old.Cluster.from_env(data_dir=tmp_path, workers=False) as cluster:
        await cluster.store.put("started", 1)
    monkeypatch.setenv("REPLIKV_INSECURE", "true")
    with pytest.raises(old.ConfigurationError, match="REPLIKV_INSECURE is not a replikv variable"):
        old.Cluster.from_env()
