"""An application loses no acknowledged result when its processes fail, even during an upgrade and a rollback.

The seed determines the faults, but not the timing of real processes, so a failure may take several replays.
"""

import contextlib
import os
import random
import shlex
import sys

import pytest
from harness.application import Application
from harness.application_checks import check_results
from harness.release_process import CURRENT
from support.releases import LATEST, source_of
from support.tiers import long

pytestmark = pytest.mark.posix("pauses processes with SIGSTOP")

LAYOUTS = {
    "three_hosts": (["a", "b", "c"], ""),
    "hosts_with_workers": (["a1", "a2", "b1", "b2", "c1", "c2"], ""),
    "one_host": (["a1", "a2", "a3", "a4"], ""),
    "absent_member": (["a1", "a2", "b"], "c"),
}
"""The processes, whose first letter is their host, and the members that never connect."""

FAULTS = ("kill", "pause", "stop")

CASES = [
    pytest.param("hosts_with_workers", "round_trip", marks=[pytest.mark.slow, pytest.mark.timeout(900)]),
    *[long(layout, "uniform") for layout in ("three_hosts", "one_host", "absent_member")],
    *[long(layout, mode) for layout in ("three_hosts", "one_host") for mode in ("mixed", "upgrade", "rollback")],
    long("absent_member", "crash_upgrade"),
]


def shuffled(rng, values):
    return rng.sample(values, len(values))


def inject(application, rng, fault, victims, source=None):
    application.inject(fault, victims, lasting=rng.random() < 0.4, source=source)


def fail_at_random(application, rng):
    """Kill a process of each release, and all at once. Pause and stop any process, and pause or kill the leader."""
    one_per_release = {application.running[name].source: name for name in shuffled(rng, application.names)}
    steps = [("kill", [name]) for name in one_per_release.values()]
    steps += [(fault, [rng.choice(application.names)]) for fault in ("pause", "stop")]
    steps += [("kill", application.names), (rng.choice(("kill", "pause")), None)]
    for fault, victims in shuffled(rng, steps):
        inject(application, rng, fault, victims or [application.leader()])


def replace(application, rng, source):
    """Restart one process at a time from ``source``, with faults before, during and after the rollout."""
    inject(application, rng, "kill", [rng.choice(application.names)])
    names, exits = shuffled(rng, application.names), shuffled(rng, ("kill", "stop"))
    for number, name in enumerate(names):
        inject(application, rng, exits[number % 2], [name], source)
        if number == 1:
            inject(application, rng, "pause", [application.leader()])
            inject(application, rng, "kill", [rng.choice(names[:2])])
    inject(application, rng, "kill", [rng.choice(names)])


def round_trip(application, rng, released):
    """Upgrade one host at a time with ``kill -9``, and roll back in the same way.

    The second host replaces one worker at a time, so both releases share its directory. Then the leader is killed.
    """
    for source in (CURRENT, released):
        first, second, third = map(application.on_host, shuffled(rng, application.hosts))
        for victims in (first, *([name] for name in second)):
            inject(application, rng, "kill", victims, source)
        inject(application, rng, "kill", [application.leader()])
        inject(application, rng, "kill", third, source)


def crash_upgrade(application, rng):
    """Kill each host and restart it with the current package, which then suffers each kind of fault.

    While a member has never connected, a leader that runs 0.7.0 cannot accept an upgraded peer's TTL writes.
    """
    with application.tolerating_refused_ttls():
        for host in shuffled(rng, application.hosts):
            inject(application, rng, "kill", application.on_host(host), CURRENT)
    for fault in shuffled(rng, FAULTS):
        inject(application, rng, fault, [rng.choice(application.names)])


@pytest.fixture
def seed(request):
    seed = request.config.getoption("--replikv-seed", None) or 0
    command = ["pytest", "-n0", "-m", "slow or long", request.node.nodeid, f"--replikv-seed={seed}"]
    sys.stdout.write(f"To replay these faults: {shlex.join(command)}\n")
    return seed


@pytest.fixture
def application(tmp_path, monkeypatch, layout, seed):
    for name in [name for name in os.environ if name.startswith("REPLIKV_")]:
        monkeypatch.delenv(name)
    with contextlib.ExitStack() as cleanup:
        yield Application(tmp_path, cleanup, *LAYOUTS[layout], seed)


@pytest.mark.parametrize(("layout", "mode"), CASES)
def test_every_acknowledged_result_survives_random_faults(application, seed, layout, mode):
    rng, names = random.Random(f"{seed} {layout} {mode}"), application.names
    released = CURRENT if mode == "uniform" else source_of(LATEST)
    sources = dict.fromkeys(names, CURRENT if mode == "rollback" else released)
    if mode == "mixed":
        sources |= dict.fromkeys(rng.sample(names, rng.randint(1, 2)), CURRENT)
    application.spawn(sources)
    application.wait_connected()
    application.start_workloads(names)

    match mode:
        case "uniform" | "mixed":
            fail_at_random(application, rng)
        case "upgrade":
            replace(application, rng, CURRENT)
        case "rollback":
            replace(application, rng, released)
        case "round_trip":
            round_trip(application, rng, released)
        case "crash_upgrade":
            crash_upgrade(application, rng)

    application.drain()
    for name in names:
        check_results(application, name)
    assert 5 == application.call(names[0], "write", ttl_s=1)
