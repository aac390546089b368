"""Lists the points of a scenario, and runs it with a fault at one of them."""

import dataclasses
import shlex
import traceback

from replikv.testing.simulator.world import InvariantViolationError, violated
from support.crash_points.faults import FAULTS
from support.crash_points.scenarios import SCENARIOS
from support.crash_points.trial import ExemptError, Trial

DEFAULT_SEED = 1


@dataclasses.dataclass(frozen=True)
class Case:
    """Everything that determines a run. An empty ``fault`` means the run without one."""

    scenario: str
    fault: str = ""
    point: str = ""
    seed: int = DEFAULT_SEED

    @property
    def command(self) -> str:
        """The command that replays this run with a transcript."""
        where = ["--fault", self.fault, "--at", self.point] if self.fault else ["--at", ""]
        arguments = shlex.join([self.scenario, *where, "--seed", str(self.seed)])
        return f"PYTHONPATH=tests python -m support.crash_points {arguments}"


@dataclasses.dataclass(frozen=True)
class Result:
    """The outcome of a run."""

    case: Case
    trial: Trial
    failure: str = ""
    """What went wrong, followed by the command that replays it. Empty if the run passed."""

    @property
    def outcome(self) -> str:
        exemption = self.trial.exemption
        return "failed" if self.failure else f"passed with {exemption.name}" if exemption else "passed"


def run(case: Case, *, transcript: bool = False) -> Result:
    """Run one case."""
    scenario = SCENARIOS[case.scenario]
    trial = Trial(scenario.options(case.seed), FAULTS.get(case.fault), case.point, transcript=transcript)
    try:
        with trial.running():
            scenario.play(trial)
            if not case.fault and (missing := [event for event in scenario.proof if not trial.logged[event]]):
                violated("the procedure runs", f"no process logged {missing}, only {sorted(trial.logged)}")
            trial.check_outcome()
    except ExemptError:
        pass
    except Exception as error:
        return Result(case, trial, f"{_describe(error)}\n    replay: {case.command}")
    return Result(case, trial)


def cases(scenario: str, seed: int = DEFAULT_SEED) -> dict[str, list[Case]]:
    """Map each fault to a case for each of its points. Raises AssertionError if the run without a fault fails."""
    result = run(Case(scenario, seed=seed))
    assert not result.failure, result.failure
    return {
        fault: [Case(scenario, fault, str(point), seed) for point in points]
        for fault, points in result.trial.points.items()
    }


def _describe(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return str(error) if isinstance(error, InvariantViolationError) else "".join(traceback.format_exception(error))
