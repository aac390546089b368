"""What encryption with a shared secret costs in the README's deployment, next to a release that does not encrypt."""

import statistics
from collections import defaultdict
from pathlib import Path
from typing import Final

from benchmarks.deployment import deployments
from benchmarks.deployment_child import BURST
from benchmarks.member import free_address_range
from benchmarks.results import Section
from benchmarks.secret_child import SecretWorker

__all__ = ["measure_secret"]

PAUSE_S: Final = 0.01
CALLS_PER_TURN: Final = 5


def measure_secret(directory: Path, baseline: Path | None, *, rounds: int, megabytes: int) -> Section:
    """Measure three hosts with two workers each. Raise ChildFailedError if a process fails."""
    puts = {"put": "a put", "burst": f"{BURST} puts at once"}
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with deployments(directory, baseline, kind=SecretWorker) as versions:
        for deployment in versions.values():
            deployment.grow(2)
        for operation, label in puts.items():
            for _ in range(4 * rounds):
                for name, deployment in versions.items():
                    for worker in deployment.workers:
                        samples[label][name] += worker.call("time", operation, CALLS_PER_TURN, PAUSE_S)
        for deployment in versions.values():
            deployment.leader().call("fill", megabytes)
        for _ in range(rounds):
            for name, deployment in versions.items():
                joiner = deployment.remote_from(deployment.leader())[-1]
                samples[f"joining with a {megabytes} MB snapshot"][name].append(
                    joiner.call("join", free_address_range(1))
                )
    medians = {label: [1000 * statistics.median(each) for each in of.values()] for label, of in samples.items()}
    return Section(
        "With a shared secret, in ms",
        "Three hosts run two asyncio workers each. Results are medians, and the versions and workers take turns.",
        ("operation", *versions, *(["relative to baseline"] if baseline else [])),
        [(label, *times, *([times[0] / times[1]] if baseline else [])) for label, times in medians.items()],
    )
