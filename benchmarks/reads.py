"""Compare reads from the local replica with ``__getitem__`` on a thin dict wrapper, measured in the same run."""

import timeit
from collections.abc import Mapping
from typing import Any, Final

import trio

from replikv import Cluster

__all__ = ["measure_reads"]

VALUES: Final[dict[str, Any]] = {
    "int": 100_000,
    "str": "beta",
    "bool": True,
    "None": None,
    "float": 0.25,
    "flat dict of 256 bytes": {f"setting-{number:02}": number for number in range(18)} | {"text": "x" * 32},
    "nested dict of 256 bytes": {"tags": ["blue", "eu-west"], "owner": {"team": "payments"}, "text": "x" * 208},
}
READS: Final = 10_000
ROUNDS: Final = 20


class Wrapped:
    """A thin dict wrapper, the fastest mapping that can be written in Python."""

    def __init__(self, data: Mapping[str, Any]) -> None:
        self._data = data

    def __getitem__(self, key: str) -> Any:
        return self._data[key]


def measure_reads() -> list[tuple[str, float, float]]:
    """Return a row for each kind of read: its name, reads per second, and time relative to the dict wrapper.

    This takes about two seconds. The measurements are interleaved, and the best result for each kind is reported.
    """
    return trio.run(_measure)


async def _measure() -> list[tuple[str, float, float]]:
    async with Cluster("a") as cluster:
        scope = cluster.store.scoped("scope/")
        await cluster.store.update(VALUES)
        await scope.update(VALUES)
        maps = {"a dict in a class": Wrapped(VALUES), "store": cluster.store, "scoped store": scope}
        best: dict[str, float] = {}
        for _ in range(ROUNDS):
            for key in VALUES:
                for name, wanted in maps.items():
                    kind = name if isinstance(wanted, Wrapped) else f"{name}, {key}"
                    took = timeit.timeit("wanted[key]", globals={"wanted": wanted, "key": key}, number=READS) / READS
                    best[kind] = min(took, best.get(kind, took))
            await trio.lowlevel.checkpoint()
    plain = best["a dict in a class"]
    return [(kind, 1 / took, took / plain) for kind, took in best.items()]
