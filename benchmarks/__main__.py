"""Benchmark replikv on this host, alongside other systems if they are installed.

If no benchmark is named, all benchmarks marked with * are run.
"""

import argparse
import dataclasses
import functools
import importlib.util
import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import replikv
from benchmarks.children import ChildFailedError
from benchmarks.compare import IN_FLIGHT, compare
from benchmarks.embedded import measure_embedded, measure_failover
from benchmarks.expiry import measure_expiry
from benchmarks.features import measure_features
from benchmarks.frames import measure_frames
from benchmarks.growth import measure_bindings, measure_growth
from benchmarks.guard import guard
from benchmarks.host import Host
from benchmarks.one_host import measure_one_host
from benchmarks.options import add_common_options, scratch_directory
from benchmarks.reads import measure_reads
from benchmarks.restart import measure_restart
from benchmarks.results import Section
from benchmarks.secret import measure_secret
from benchmarks.service import Effort, measure_service
from benchmarks.simulator import measure_simulator
from benchmarks.startup import measure_startup
from benchmarks.sustained import measure_sustained
from benchmarks.svg import draw
from benchmarks.tails import measure_tails
from benchmarks.workers import measure_workers

type Measure = Callable[[Path, argparse.Namespace], Sequence[Section]]
"""A function that runs a benchmark in an empty directory."""


class Benchmark(NamedTuple):
    """A benchmark that can be selected by name on the command line."""

    about: str
    measure: Measure
    by_default: bool = False


def _service(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    effort = Effort(rounds=1, operations=4, drain_s=0.1, idle_s=2, kills=2) if given.quick else Effort()
    effort = dataclasses.replace(effort, rounds=given.rounds or effort.rounds)
    return measure_service(directory, effort, baseline=given.baseline)


def _one_host(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    return [measure_one_host(directory, rounds=given.rounds or (1 if given.quick else 8), baseline=given.baseline)]


def _sustained(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    seconds, rounds = (0.5, 1) if given.quick else (1, 7)
    return measure_sustained(
        directory,
        seconds=given.seconds or seconds,
        rounds=given.rounds or rounds,
        workers=given.workers or ((4, 16) if given.quick else (4, 16, 48)),
        baseline=given.baseline,
    )


def _compare(
    systems: Sequence[str], operations: Sequence[str], directory: Path, given: argparse.Namespace
) -> Sequence[Section]:
    seconds = given.seconds or (0.2 if given.quick else 0.5)
    rounds = given.rounds or (2 if given.quick else 5)
    return compare(
        systems,
        operations,
        directory,
        seconds=seconds,
        rounds=rounds,
        in_flight=given.concurrency,
        baseline=given.baseline,
    ).sections()


def _frames(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    rounds = given.rounds or (1 if given.quick else 5)
    return [measure_frames(directory, rounds=rounds, frames=given.frames or (500 if given.quick else 5000))]


def _features(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    return [measure_features(directory, rounds=given.rounds or (20 if given.quick else 80))]


def _expiry(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    seconds, rounds = (1, 1) if given.quick else (4, 3)
    return [measure_expiry(directory, seconds=given.seconds or seconds, rounds=given.rounds or rounds)]


def _secret(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    rounds, megabytes = (2, 5) if given.quick else (11, 50)
    return [measure_secret(directory, given.baseline, rounds=given.rounds or rounds, megabytes=megabytes)]


def _guard(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    return [guard(directory, seconds=given.seconds or 0.2, rounds=given.rounds or 5)]


def _simulator(_directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    return [measure_simulator(range(1, 1 + (given.seeds or (5 if given.quick else 100))))]


def _reads(_directory: Path, _given: argparse.Namespace) -> Sequence[Section]:
    return [
        Section(
            "Local reads",
            "Measured in one process. The baseline is a dict wrapped in a class, the cheapest read in Python.",
            ("read", "per second", "time relative to baseline"),
            measure_reads(),
        )
    ]


def _growth(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    if given.quick:
        growth = measure_growth(
            directory, seconds=0.1, keys=(1, 100, 10_000), members=(1, 3, 5), learners=(0, 1, 3), watchers=(0, 10, 1000)
        )
        restart = measure_restart(directory / "restart", puts=(1, 100, 10_000))
    else:
        growth, restart = measure_growth(directory), measure_restart(directory / "restart")
    bindings = measure_bindings((10, 30, 100)) if given.quick else measure_bindings()
    return [dataclasses.replace(growth, curves=[*growth.curves, restart]), bindings, *_operations(directory, given)]


def _operations(_directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    if not importlib.util.find_spec("pydantic"):
        return [Section("Operations", "", notes=["pydantic is not installed. To include them: pip install pydantic"])]
    from benchmarks.operations.report import measure_operations  # noqa: PLC0415 - needs pydantic

    return measure_operations(rounds=given.rounds or (1 if given.quick else 3))


def _startup(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    measure = functools.partial(measure_startup, directory, rounds=given.rounds or 1, baseline=given.baseline)
    return [measure(keys=(1000, 30_000)) if given.quick else measure()]


def _workers(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    rounds = given.rounds or (1 if given.quick else 3)
    measure = functools.partial(measure_workers, directory, rounds=rounds, baseline=given.baseline)
    return [measure(per_host=(2, 4), puts=20, settle_s=1) if given.quick else measure()]


def _failover(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    return [measure_failover(directory, kills=3, stops=3) if given.quick else measure_failover(directory)]


def _embedded(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    return [measure_embedded(directory, seconds=1, learners=3) if given.quick else measure_embedded(directory)]


def _tails(directory: Path, given: argparse.Namespace) -> Sequence[Section]:
    return [measure_tails(directory, seconds=5, keys=10_000) if given.quick else measure_tails(directory)]


_APIS: Final = ("replikv", "replikv on asyncio", "replikv on threads")
_PYSYNCOBJ: Final = ("PySyncObj", "PySyncObj, no batches")
_ALL: Final = ("put", "get", "read")

BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    "one-host": Benchmark(
        "the README's default, with four asyncio workers on one host: latency compared with Redis",
        _one_host,
        by_default=True,
    ),
    "sustained": Benchmark("writes per second when all workers of a host write, compared with Redis", _sustained),
    "service": Benchmark(
        "the README's setup, with three hosts of asyncio workers: latency compared with etcd, idle CPU, failover",
        _service,
        by_default=True,
    ),
    "compare": Benchmark(
        "puts, gets and reads: replikv on trio, asyncio and threads, a bare pipeline, etcd, PySyncObj",
        functools.partial(_compare, (*_APIS, "pipeline", "etcd", *_PYSYNCOBJ), _ALL),
        by_default=True,
    ),
    "reads": Benchmark("local reads compared with a dict", _reads, by_default=True),
    "growth": Benchmark(
        "scaling with value size, keys, members, learners, watchers and bindings; restart time; includes operations",
        _growth,
        by_default=True,
    ),
    "operations": Benchmark("the cost of each public operation at its usual size and at ten times that", _operations),
    "startup": Benchmark(
        "imports, worker starts, memory and snapshots, from 100,000 to a million keys", _startup, by_default=True
    ),
    "expiry": Benchmark("a rate limiter and deduplication, with keys that expire", _expiry),
    "workers": Benchmark("CPU time and latency of a put with 6, 24 and 48 workers", _workers, by_default=True),
    "failover": Benchmark("how long puts stall when the leader is killed or stopped", _failover, by_default=True),
    "embedded": Benchmark("idle CPU usage, callback latency, and a CPU-bound leader", _embedded, by_default=True),
    "tails": Benchmark("tail latency of puts over one minute of steady load", _tails, by_default=True),
    "features": Benchmark("what each feature costs per put", _features, by_default=True),
    "puts": Benchmark(
        "like compare, but only replikv and the pipeline", functools.partial(_compare, ("replikv", "pipeline"), _ALL)
    ),
    "faces": Benchmark(
        "like compare, but only replikv on trio, asyncio and threads", functools.partial(_compare, _APIS, _ALL)
    ),
    "others": Benchmark(
        "puts to replikv, etcd, Redis and PySyncObj",
        functools.partial(_compare, ("replikv", "etcd", "Redis", *_PYSYNCOBJ), ["put"]),
    ),
    "gateways": Benchmark(
        "puts and gets from an etcd client, against replikv gateways and etcd",
        functools.partial(_compare, ("gateway", "etcd"), ["put", "get"]),
    ),
    "frames": Benchmark("frames between two transports: plain, with a secret, with TLS", _frames),
    "secret": Benchmark("puts and a snapshot transfer with a shared secret; use with --baseline", _secret),
    "guard": Benchmark("CI check that fails if puts are far slower than the bare pipeline", _guard),
    "simulator": Benchmark("CPU time per simulated minute, for bare Raft cores and chaos runs", _simulator),
}


def _parse() -> argparse.Namespace:
    names = "\n".join(f"  {name:10} {'*' if one.by_default else ' '} {one.about}" for name, one in BENCHMARKS.items())
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        epilog=f"benchmarks:\n{names}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("benchmarks", nargs="*", choices=[[], *BENCHMARKS], metavar="BENCHMARK", help="see below")
    parser.add_argument("--quick", action="store_true", help="get rough results sooner")
    parser.add_argument(
        "--json", nargs="?", const="-", metavar="FILE", help="write the results as JSON to FILE or stdout"
    )
    parser.add_argument("--svg", metavar="FILE", help="plot the results as an SVG image")
    add_common_options(parser)
    parser.add_argument("--seconds", type=float, help="length of each measurement window")
    parser.add_argument("--rounds", type=int, help="number of measurement windows per workload")
    parser.add_argument(
        "--concurrency",
        type=int,
        nargs="+",
        default=IN_FLIGHT,
        metavar="N",
        help="operations in flight (default: 1 64 512)",
    )
    parser.add_argument("--workers", type=int, nargs="+", metavar="N", help="for sustained (default: 4 16 48)")
    parser.add_argument("--frames", type=int, help="maximum frames per round in the frames benchmark")
    parser.add_argument("--seeds", type=int, help="number of seeds for the simulator benchmark")
    given = parser.parse_args()
    if not given.benchmarks:
        given.benchmarks = [name for name, one in BENCHMARKS.items() if one.by_default]
        given.json = given.json or "benchmarks.json"
        given.svg = given.svg or "benchmarks.svg"
    return given


def _sections(given: argparse.Namespace, directory: Path) -> Iterator[Section]:
    for name in given.benchmarks:
        (directory / name).mkdir()
        try:
            yield from BENCHMARKS[name].measure(directory / name, given)
        except ChildFailedError as error:
            yield Section(name, "", notes=[f"The benchmark failed. {error}"])


def main() -> None:
    given = _parse()
    version = replikv.__version__
    began = time.monotonic()
    out = sys.stderr if given.json == "-" else sys.stdout
    sections = []
    with scratch_directory(given.directory) as directory:
        host = Host.probe(directory)
        print(f"replikv {version}\n{host}\n", file=out)
        for section in _sections(given, directory):
            sections.append(section)
            print(f"{section}\n", file=out, flush=True)
    report = {
        "replikv": replikv.__version__,
        "host": dataclasses.asdict(host),
        "sections": [section.json() for section in sections],
    }
    if given.json == "-":
        print(json.dumps(report, indent=2))
    elif given.json:
        Path(given.json).write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")
    if given.svg:
        bars = [one for section in sections for one in section.bars]
        curves = [one for section in sections for one in section.curves]
        Path(given.svg).write_text(
            draw(f"replikv {version} on {host.cpu}, {host.cores} cores", bars, curves), encoding="utf-8"
        )
    files = " and ".join(name for name in (given.json, given.svg) if name and name != "-")
    print(f"{time.monotonic() - began:.0f} s{files and f'; wrote {files}'}", file=out)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
