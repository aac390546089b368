"""What an application has registered with a Cluster. All of it survives a restart or a fork."""

from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from replikv.cluster.background import BackgroundTasks
from replikv.cluster.callbacks import Callbacks
from replikv.cluster.listeners import Listeners
from replikv.cluster.unstarted import UnstartedWarning
from replikv.jobs.host import JobHost
from replikv.jobs.idle import IdleJobs
from replikv.live_settings.binding import Binding
from replikv.live_settings.bindings import Bindings
from replikv.process.holders import HolderWatchdog
from replikv.settings import Settings

__all__ = ["Registrations"]


class Registrations:
    """The bound settings, callbacks, jobs and background tasks of one Cluster.

    The peer that a host's workers share has none of its own, but uses the settings and findings of its ``worker``.
    """

    def __init__(self, settings: Settings, data_dir: Path | None, worker: Registrations | None = None) -> None:
        self.bindings: Bindings = Bindings(of=None if worker is None else worker.bindings)
        redact = self.bindings.redact
        self.tasks = BackgroundTasks(redact)
        self.listeners = Listeners(redact)
        self.unstarted_warning = UnstartedWarning(data_dir)
        on_add = partial(self.unstarted_warning.arm, for_jobs=True)
        self.jobs = JobHost(self.tasks, on_add, redact, settings.shutdown_timeout_s, self.bindings.next_change)
        self.idle_jobs: IdleJobs = IdleJobs(self.jobs) if worker is None else worker.idle_jobs
        self.callbacks: Callbacks = Callbacks(self.listeners, self.jobs) if worker is None else worker.callbacks
        self.holders: HolderWatchdog = HolderWatchdog(_cleanup_s(settings)) if worker is None else worker.holders
        self.gateways: list[Callable[[], list[str]]] = [] if worker is None else worker.gateways
        """For each running etcd gateway with TLS files, a thread-safe function that returns its findings."""

    def bind(
        self, prefix: str, settings: object, fields: Iterable[str] | None, load: Callable[[Binding], bool]
    ) -> None:
        """Implement :meth:`Cluster.bind`. ``load`` tries to give a new binding the values of a running peer."""
        binding = self.bindings.add(prefix, settings, fields, lambda new: self.unstarted_warning.note_values(load(new)))
        self.callbacks.add_binding(binding)
        self.unstarted_warning.arm()

    def problems(self) -> list[str]:
        """Return the problems with gateways, settings, callbacks and holders, for ``doctor()``. Thread-safe."""
        of_gateways = [finding for findings in self.gateways.copy() for finding in findings()]
        return of_gateways + self.bindings.problems() + self.callbacks.problems() + self.holders.problems()

    def notices(self) -> list[str]:
        """Return the findings that are shown, but affect no exit status, metric or alert. Thread-safe."""
        return list(dict.fromkeys(self.callbacks.notices() + self.bindings.notices()))


def _cleanup_s(settings: Settings) -> float:
    """Return the cleanup timeout. A program that asks only for a longer shutdown must not have it cut short."""
    is_default = settings.cleanup_timeout_s == Settings().cleanup_timeout_s
    return max(settings.cleanup_timeout_s, settings.shutdown_timeout_s if is_default else 0.0)
