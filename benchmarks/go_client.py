"""Compare three replikv gateways with a three-member etcd cluster, using etcd's Go client.

Measurements alternate between the two systems and take about a minute in total. Requires the Debian packages
etcd-server, golang-go and golang-etcd-server-dev.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from benchmarks.host import Host
from benchmarks.results import Section
from replikv.demo.ports import HOST, free_ports

LOADS: Final = {
    "list": "lists of 10,000 keys",
    "get": "gets, 64 in flight",
    "put": "puts, 64 in flight",
    "watch": "events, 100 watchers on one connection",
    "watch-apart": "events, 100 watchers on 100 connections",
}
PACKAGES: Final = Path("/usr/share/gocode")


@contextlib.contextmanager
def running_cluster(system: str, directory: Path) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Run a three-member cluster and yield its processes, keyed by client address."""
    addresses = [f"{HOST}:{port}" for port in free_ports(6)]
    peers, clients = dict(zip("abc", addresses[:3], strict=True)), addresses[3:]
    processes = {}
    with contextlib.ExitStack() as stack:
        for (name, peer), client in zip(peers.items(), clients, strict=True):
            if system == "etcd":
                members = ",".join(f"{member}=http://{address}" for member, address in peers.items())
                command = ["etcd", f"--name={name}", f"--initial-cluster={members}"]
                command += [f"--{use}-peer-urls=http://{peer}" for use in ("listen", "initial-advertise")]
                command += [f"--{use}-client-urls=http://{client}" for use in ("listen", "advertise")]
            else:
                command = [sys.executable, "-m", "replikv", "run", f"--node-id={name}", f"--etcd={client}"]
                command += [f"--members={member}={address}" for member, address in peers.items()]
            command.append(f"--data-dir={directory / system / name}")
            process = processes[client] = subprocess.Popen(
                command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        yield processes


def measure(directory: Path, loads: Sequence[str], *, seconds: float, rounds: int) -> Section:
    program = directory / "client"
    environment = {**os.environ, "GO111MODULE": "off", "GOPATH": str(PACKAGES), "GOFLAGS": ""}
    subprocess.run(["go", "build", "-o", program, Path(__file__).with_suffix(".go")], env=environment, check=True)
    endpoints: dict[str, Iterable[str]] = {}
    terms: dict[str, set[bytes]] = {"gateway": set(), "etcd": set()}

    def run(system: str, load: str) -> float:
        command = [program, load, str(seconds), *endpoints[system]]
        rate, term = subprocess.check_output(command, timeout=seconds + 60).split()
        terms[system].add(term)
        return float(rate)

    rows = []
    with contextlib.ExitStack() as stack:
        for system in terms:
            endpoints[system] = stack.enter_context(running_cluster(system, directory))
            run(system, "fill")
        for load in loads:
            pairs = [(run("gateway", load), run("etcd", load)) for _ in range(rounds)]
            ours, theirs = map(statistics.median, zip(*pairs, strict=True))
            rows.append((LOADS[load], round(ours), round(theirs), f"{ours / theirs:.2f}"))
    return Section(
        "etcd's client for Go",
        f"Calls to the leader of three, with values of 256 bytes. Medians of {rounds} windows of {seconds:g} s. The"
        " events are those of 16 puts in flight.",
        ("load", "gateway /s", "etcd /s", "part of etcd's rate"),
        rows,
        notes=[f"Elections among the gateways' peers meanwhile: {len(terms['gateway']) - 1}"],
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.go_client", description=__doc__)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--seconds", type=float, default=1.0, help="length of a window")
    parser.add_argument("--rounds", type=int, default=5, help="windows of each kind")
    given = parser.parse_args()
    if not (shutil.which("go") and shutil.which("etcd") and (PACKAGES / "src/go.etcd.io/etcd").exists()):
        parser.error("install Debian's packages etcd-server, golang-go and golang-etcd-server-dev")
    with tempfile.TemporaryDirectory(prefix="replikv-benchmark-") as directory:
        print(Host.probe(Path(directory)), end="\n\n")
        print(measure(Path(directory), given.loads, seconds=given.seconds, rounds=given.rounds))


if __name__ == "__main__":
    main()
