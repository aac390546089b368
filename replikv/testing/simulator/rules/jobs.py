"""Tells the checks in ``job_records.py`` which records of a run were made before its function had finished."""

from replikv import Store
from replikv.recipes.jobs import records
from replikv.recipes.jobs.attempts import Attempt
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks, host_of

__all__ = ["JobChecks"]


class JobChecks(Checks):
    """The hooks for the jobs of one simulation run."""

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        self._before(records, "record_outcome", self._note_record)

    def _note_record(self, process: Process, _: Store, attempt: Attempt) -> None:
        for job in host_of(process).site.jobs.jobs:
            for call in job.calls.values():
                if call.is_active and call.validity is attempt.validity:
                    call.recorded_running_s = attempt.duration_s
