"""Prints hashes of what simulated clusters do and write, which must not depend on the build of replikv.

``python tests/support/written_bytes.py SEEDS`` prints the build, then a line for each seed: the hash of the
transcript (commands, messages, results, changes), and the hash of all files on the disks (logs and snapshots). Every
other cluster also runs a StateMachine. ``.ci/compiled`` compares the lines of both builds.
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Iterable, Iterator

from replikv import StateMachine
from replikv.testing.simulator.options import Options
from replikv.testing.simulator.simulation import Simulation
from replikv.version import COMPILED


class Chain(StateMachine):
    """Its state is a hash of all commands. Some commands raise, and some return what is not bytes."""

    def __init__(self) -> None:
        self.state = bytes(32)

    def apply(self, position: int, command: bytes) -> bytes:
        if command == b"\x00":
            raise LookupError(position)
        if command == b"\x01":
            return bytearray(command)  # type: ignore[return-value]
        self.state = hashlib.sha256(self.state + position.to_bytes(8, "big") + command).digest()
        return self.state

    def digest(self) -> bytes:
        return self.state

    def snapshot(self) -> Iterator[bytes]:
        return iter([self.state])

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.state = b"".join(chunks)

    @staticmethod
    def commands(chance: random.Random) -> bytes:
        return bytes([chance.randrange(10)])


def hashes(seed: int) -> tuple[str, str]:
    """The hashes of the transcript and of the files of one cluster."""
    options = Options.draw(seed).with_values({"machine": f"{__name__}:Chain"} if seed % 2 else {})
    simulation = Simulation(options, transcript=True)
    simulation.run()
    files = hashlib.sha256()
    for host in simulation.site.hosts:
        for path, data in sorted(host.volume.disk.files().items()):
            files.update(f"{host.name} {path} {len(data)}\n".encode() + data)
    return hashlib.sha256("\n".join(simulation.transcript).encode()).hexdigest(), files.hexdigest()


if __name__ == "__main__":
    sys.stdout.write("compiled\n" if COMPILED else "pure\n")
    for number in range(1, int(sys.argv[1]) + 1):
        sys.stdout.write("{} {} {}\n".format(number, *hashes(number)))
