"""An application loses no acknowledged result when its processes fail, whichever releases they run.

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
from support.polling import wait_until
from support.releases import RELEASES, check_out, releases_since
from support.tiers import long, slow

pytestmark = pytest.mark.posix("pauses processes with SIGSTOP")

LAYOUTS = {
    "three_hosts": (["a", "b", "c"], ""),
    "one_host": (["a1", "a2", "a3", "a4"], ""),
    "absent_member": (["a1", "a2", "b"], "c"),
}
"""The processes, and the members that never connect and therefore keep the cluster on an old command version."""

FAULTS = ("kill", "pause", "stop")
RELEASES_WITH_VERSION_5 = ["current", *releases_since("9509c7b")]

DELETES_TTL_KEYS = "9509c7b"
"""When 0.4.0 takes over from a killed process, it deletes keys that were written with a TTL below command version 5.

Its clusters therefore enable version 5 before the workload starts. Where an absent member prevents that, only the
current package takes over from 0.4.0. The checks are the same in every case.
"""


def cases():
    matrix = [(layout, "uniform", "current") for layout in LAYOUTS]
    for release in RELEASES[-2:]:
        matrix += [(layout, mode, release) for layout in ("three_hosts", "one_host") for mode in ("mixed", "upgrade")]
        matrix.append(("absent_member", "crash_upgrade", release))
    matrix += [(layout, "rollback", RELEASES[-1]) for layout in ("three_hosts", "one_host")]
    in_ci = ("absent_member", "crash_upgrade", RELEASES[-1])
    return [(slow if case == in_ci else long)(*case) for case in matrix]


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


def replace(application, rng, source=CURRENT):
    """Restart one process at a time from ``source``, with faults before, during and after the rollout."""
    inject(application, rng, "kill", [rng.choice(application.names)])
    names, exits = shuffled(rng, application.names), shuffled(rng, ("kill", "stop"))
    for number, name in enumerate(names):
        inject(application, rng, exits[number % 2], [name], source)
        if number == 1:
            inject(application, rng, "pause", [application.leader()])
            inject(application, rng, "kill", [rng.choice(names[:2])])
    inject(application, rng, "kill", [rng.choice(names)])


def crash_upgrade(application, rng):
    """Kill each host and restart it with the current package, which then suffers each kind of fault."""
    for host in shuffled(rng, sorted({name[0] for name in application.names})):
        inject(application, rng, "kill", application.on_host(host), CURRENT)
    for fault in shuffled(rng, FAULTS):
        inject(application, rng, fault, [rng.choice(application.names)])


SCENARIOS = {"uniform": fail_at_random, "mixed": fail_at_random, "upgrade": replace, "crash_upgrade": crash_upgrade}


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


@pytest.mark.parametrize(("layout", "mode", "release"), cases())
def test_every_acknowledged_result_survives_random_faults(tmp_path, application, seed, layout, mode, release):
    rng, names = random.Random(f"{seed} {layout} {mode} {release}"), application.names
    released = CURRENT if release == "current" else check_out(release, tmp_path / release)
    sources = dict.fromkeys(names, CURRENT if mode == "rollback" else released)
    if mode == "mixed":
        # At least two of a host's workers stay old, so that one holds the command version back while another restarts.
        sources |= dict.fromkeys(rng.sample(names, rng.randint(1, 2)), CURRENT)
    application.spawn(sources)
    application.wait_connected()
    if release == DELETES_TTL_KEYS and layout != "absent_member":
        wait_until(lambda: all(application.call(name, "write", ttl_s=1) >= 5 for name in names))
    application.start_workloads(names)

    if mode == "rollback":
        replace(application, rng, released)
    else:
        SCENARIOS[mode](application, rng)

    application.drain()
    for name in names:
        check_results(application, name)
    if layout == "absent_member" or (mode == "mixed" and release not in RELEASES_WITH_VERSION_5):
        assert application.call(names[0], "write", ttl_s=1) < 5, "this case is meant to use the fallbacks for TTLs"
    else:
        wait_until(lambda: application.call(names[0], "write", ttl_s=1) >= 5)
