"""Search the crash points of some scenarios, or replay one point with a transcript."""

import argparse
import collections
import gc
import sys
import time

from support.crash_points.faults import FAULTS
from support.crash_points.scenarios import SCENARIOS
from support.crash_points.search import DEFAULT_SEED, Case, cases, run


def main() -> int:
    parser = argparse.ArgumentParser("python -m support.crash_points", description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"any of {', '.join(SCENARIOS)}; default: all")
    parser.add_argument("--fault", choices=FAULTS, help="default: each in turn")
    parser.add_argument("--at", metavar="POINT", help="replay this point; without --fault, replay the plain scenario")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="try only every Nth point")
    parser.add_argument("--seed", type=int, default=DEFAULT_SEED, help="determines delays and the order of tasks")
    given = parser.parse_args()
    if unknown := set(given.scenarios) - SCENARIOS.keys():
        parser.error(f"unknown scenario {min(unknown)!r}; choose from {', '.join(SCENARIOS)}")
    if given.at is not None:
        if len(given.scenarios) != 1:
            parser.error("--at needs exactly one scenario")
        return _replay(Case(given.scenarios[0], given.fault or "", given.at, given.seed))
    gc.freeze()
    gc.set_threshold(20_000)
    failures = 0
    for scenario in given.scenarios or SCENARIOS:
        for fault, chosen in cases(scenario, given.seed).items():
            if given.fault in (None, fault):
                failures += _search(f"{scenario} {fault}", chosen[:: given.every])
    return 1 if failures else 0


def _replay(case: Case) -> int:
    result = run(case, transcript=True)
    _say("\n".join([*result.trial.transcript, result.failure or result.outcome]))
    return 1 if result.failure else 0


def _search(title: str, chosen: list[Case]) -> int:
    began, outcomes = time.process_time(), collections.Counter()
    for case in chosen:
        result = run(case)
        outcomes[result.outcome] += 1
        if result.failure:
            _say(f"  {result.failure}")
    _say(f"{title}: {len(chosen)} points in {time.process_time() - began:.0f} s of CPU time, {dict(outcomes)}")
    return outcomes["failed"]


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


if __name__ == "__main__":
    sys.exit(main())
