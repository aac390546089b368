"""The Schedule class, with which an application declares and controls its recurring jobs."""

import contextlib
import datetime
import enum
import inspect
import math
from collections.abc import Callable
from functools import partial
from typing import Any

import trio

from replikv import Cluster, ConfigurationError
from replikv.introspection.annotations import signature_of
from replikv.recipes.arguments import check_seconds
from replikv.recipes.jobs.job import CutOff, Job, Missed
from replikv.recipes.jobs.manual import traced, unfenced_run
from replikv.recipes.jobs.origins import origin_of
from replikv.recipes.jobs.permanent import PERMANENT, PermanentJob
from replikv.recipes.jobs.scheduler import Scheduler
from replikv.recipes.jobs.threads import call_in_new_thread
from replikv.recipes.jobs.triggers import Cron, Every, Never, Trigger, declare_trigger
from replikv.recipes.runs import Run

__all__ = ["CutOff", "JobFunction", "Missed", "Schedule", "scheduler_of"]

type JobFunction = Callable[[], object] | Callable[[Run], object]


class Schedule:
    """A scheduler for recurring jobs, which runs each job in one of the cluster's processes while the cluster is up.

    ::

        schedule = Schedule(cluster)

        @schedule.every(minutes=5)
        async def refresh_rates() -> None: ...

    Declare the same jobs in every process, either before or after the cluster starts. A job function takes either no
    arguments or a :class:`Run`. Async functions run in the application's event loop, and regular functions run in a
    separate thread. A job that fails is logged and reported by :meth:`Cluster.doctor`, and its next run takes place as
    scheduled. See docs/jobs.md.

    The decorators return your function unchanged. Using a job name twice in one process raises ConfigurationError.
    However, a lifespan that runs again, as happens in tests, may redeclare its jobs. The old functions can run until
    they are replaced, unless you call :meth:`stop`.

    If different jobs in different processes share a name, only one of them runs. Such a conflict can take ten minutes
    to be reported. It goes undetected if the names are explicit, or if the functions have the same module name, code
    and schedule.

    Child processes other than a server's workers, such as those of a ``multiprocessing.Pool``, get a job only as a last
    resort. If a job is already due when the first process starts, that process runs it. Idle jobs cause no extra
    network traffic.

    A development server's reloader runs no jobs. However, a script that starts the cluster more than a second before
    ``app.run()`` may run jobs in the meantime, unless you pass ``autostart=False``.

    When the program exits, jobs get their grace period before Python closes its thread pools. If other threads outlive
    the main thread, runs that start later cannot use a ``ThreadPoolExecutor``.

    A process that declares jobs but has not started its cluster five seconds after its imports logs the warning
    ``jobs do not run in this process``. Django and Flask commands, a server's supervisor and processes with
    ``REPLIKV_JOBS=false`` do not. If no process runs a job for 15 seconds, the process that declares the job logs
    ``no process runs a job``, and its :meth:`Cluster.doctor` reports that the job "runs in no process".

    If a job's exception quotes a secret in its message or an attribute, logging handlers such as Sentry's receive a
    masked copy, and the log's ``reason`` field has the masked traceback. The same applies if the secret is in a cause
    or in a member of an exception group. The copy has the original's type name, files, lines and functions, but no
    attributes or local variables, and ``isinstance`` does not match it to the original class. If a line of source code
    in the traceback contains a secret, its file name is put in angle brackets, so that handlers do not read the file.
    Any other exception is passed on unchanged, with its local variables. The surrounding source code that handlers read
    is never masked, and neither is what Sentry's ``add_full_stack`` collects.

    Args:
        cluster: The cluster, which does not have to be running yet.
        ttl_s: How many seconds the other processes wait before taking over from one that has died. See
            :meth:`Store.lease`.
        autostart: Whether this process runs jobs as soon as the cluster is running. If false, it does not until
            :meth:`start` is called.
    """

    def __init__(self, cluster: Cluster, *, ttl_s: float = 10.0, autostart: bool = True) -> None:
        if not isinstance(cluster, Cluster):
            raise ConfigurationError(
                f"Schedule needs a replikv.Cluster, not {cluster!r:.100}; if you use replikv.aio or replikv.blocking,"
                " import Schedule from replikv.aio.recipes or replikv.blocking.recipes"
            )
        check_seconds("ttl_s", ttl_s)
        if type(autostart) is not bool:
            raise ConfigurationError(f"autostart must be True or False, not {autostart!r:.100}")
        self._cluster = cluster
        self._scheduler = Scheduler(cluster, ttl_s, autostart=autostart)

    def start(self) -> None:
        """Let this process run jobs, after ``autostart=False`` or :meth:`stop`.

        Returns immediately, and can be called from any thread, before or after the cluster starts. It does not
        override ``REPLIKV_JOBS=false``, and has no effect inside ``cluster.connect()`` or in a server's supervisor.

        The schedule stays started if the cluster restarts, and in forked workers.
        """
        self._scheduler.switch.turn(on=True)

    async def stop(self) -> None:
        """Stop running jobs in this process until the next :meth:`start`. Other processes take them over.

        This call waits for the runs in progress, as a shutdown does: each gets its job's grace period to finish, and is
        then aborted. If this call is cancelled, the jobs still stop.
        """
        self._scheduler.host.note_exit()
        self._scheduler.host.schedule_stopping()
        self._scheduler.switch.turn(on=False)
        await self._scheduler.switch.wait_stopped()

    async def run_now(self, name: str) -> Any:
        """Run a job once in this process, wait for it, and return its result or raise its exception.

        This works whether or not the schedule is started, and does not change when the job is next due. It first waits
        for any run that is in progress in the cluster, and no other run starts until this one has finished. An async
        function runs in the calling task, and a regular function in a thread. If this call is cancelled, ``run.lost``
        is set, and the call waits for the thread. A job must never call this method on itself, because it would wait
        for its own run.

        If the cluster is not running in this process, the call connects to it as ``cluster.connect()`` does. If there
        is no cluster at all, as in a fresh checkout, the function is simply called, with a :class:`Run` whose token is
        0. However, if other hosts are configured and none answers, the call fails, unless it is inside
        ``cluster.connect(required=False)``.

        Raises:
            ClusterClosedError: Other hosts are configured, but there is no cluster to connect to.
            ConfigurationError: This schedule has no job with that name, or it is a ``forever`` job that is running.
            LeaseExpiredError: The run lost its lease, so another run may have started.
            TimeoutError: The run exceeded the job's ``timeout_s``. The job's ``retries`` do not apply to this call.
        """
        job = self._scheduler.find(name)
        async with self._cluster.connect(required=self._scheduler.host.needs_cluster()):
            if self._scheduler.is_open:
                async with self._scheduler.claim(job) as run:
                    return await _call(job, run)
        return await _call(job, unfenced_run(job))

    def every[F: JobFunction](
        self,
        *,
        days: float | enum.Enum | Callable[[], float | enum.Enum] = 0,
        hours: float | enum.Enum | Callable[[], float | enum.Enum] = 0,
        minutes: float | enum.Enum | Callable[[], float | enum.Enum] = 0,
        seconds: float | datetime.timedelta | enum.Enum | Callable[[], float | datetime.timedelta | enum.Enum] = 0,
        name: str | None = None,
        missed: Missed = "once",
        cut_off: CutOff = "skip",
        timeout_s: float | None = None,
        retries: int = 0,
        grace_s: float | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator that runs a function at a fixed interval.

        A job that is new to the cluster runs immediately. If a run starts more than a tenth of the interval late, the
        next interval is measured from that run, except with ``missed="all"``. If the clock is set back while no process
        is running, the job runs at most one interval after the next startup, with the same exception.

        To follow a live setting, pass a function: ``every(seconds=lambda: settings.poll_s)``. It is called in the
        peer's event loop once the settings are live, and whenever a bound object changes, so it must not block. A new
        interval is measured from the start of the last run, including a manual one. If that much time has already
        passed, the job runs once, immediately. A change replaces any missed runs with at most one, even with
        ``missed="all"``. If the function raises an exception or its result is invalid, the job keeps its last valid
        schedule, or waits for its first one, and :meth:`Cluster.doctor` reports that.

        Args:
            days: The days in the interval. The four units are added together. An enum member stands for its value.
            hours: The hours in the interval.
            minutes: The minutes in the interval.
            seconds: The seconds in the interval, or a ``timedelta``.
            name: The job's cluster-wide name. Defaults to the function's name.
            missed: What to do about runs that could not start on time. ``"once"`` performs a single run in place of all
                of them, ``"all"`` performs each one, and ``"skip"`` drops any run that is more than a minute late.
            cut_off: What to do about a run that was aborted because its process stopped, died or lost its lease.
                ``"repeat"`` starts the run again, with backoff and up to a limit, and ``"skip"`` does not. A run whose
                process crashed is repeated at most three times (or ``retries`` times, if that is higher), and no run
                more than 20 times.
            timeout_s: How many seconds a run may take. After that, the run is aborted: ``run.fence`` fails and
                ``run.lost`` is set. The next run may start once the function has stopped, or else after the schedule's
                ``ttl_s``. By default, there is no limit. If ten of a job's threads are stuck in one process, that
                process stops running the job until one of them exits.
            retries: How many more times to try a run that raises an exception or times out. The delay starts at about
                a second and doubles each time. It is capped at the job's interval or ten minutes, whichever is shorter.
            grace_s: How many seconds a shutdown waits for a run in progress before aborting it. The default is 20, or
                ``settings.shutdown_timeout_s`` if that is longer. After Ctrl-C, and under a reloader or a development
                server, the default is ``settings.shutdown_timeout_s``. The run can use the cluster as usual in the
                meantime. An aborted function that does not stop promptly keeps its lease until the lease expires.

        Raises:
            ConfigurationError: An argument is invalid, or the function cannot be used as a job.
        """
        return self._decorator(
            declare_trigger(Every, days=days, hours=hours, minutes=minutes, seconds=seconds),
            name,
            missed,
            cut_off,
            timeout_s=timeout_s,
            retries=retries,
            grace_s=grace_s,
        )

    def cron[F: JobFunction](
        self,
        line: str | enum.Enum | Callable[[], str | enum.Enum],
        *,
        zone: str | datetime.tzinfo | enum.Enum | Callable[[], str | datetime.tzinfo | enum.Enum] = "UTC",
        name: str | None = None,
        missed: Missed = "once",
        cut_off: CutOff = "skip",
        timeout_s: float | None = None,
        retries: int = 0,
        grace_s: float | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator that runs a function on a cron schedule. Requires the ``replikv[cron]`` extra.

        When daylight saving time starts or ends, a job with a fixed time of day runs exactly once: at the end of a
        skipped hour, or during the first occurrence of a repeated hour. An expression whose minute or hour starts with
        ``*`` runs whenever the local time matches.

        If the clock is set back, the job waits for its next scheduled time, whereas an :meth:`every` job keeps its
        usual interval. If that adds more than a day to the wait, the job is rescheduled and may repeat a run. A job of
        either kind with ``missed="all"`` always waits, because it has already performed every run up to that time. To
        reset such a job, delete the key ``_replikv/jobs/NAME/state``.

        ``line`` and ``zone`` can be functions that read live settings, as in :meth:`every`. An enum member stands for
        its value.

        Args:
            line: A five-field cron expression, such as ``"0 3 * * *"``, or one of ``@hourly``, ``@daily``, ``@weekly``,
                ``@monthly`` and ``@yearly``.
            zone: The time zone in which the expression is evaluated: a name such as ``"Europe/Berlin"``, a
                ``ZoneInfo``, or ``datetime.UTC``.
            name: The job's cluster-wide name. Defaults to the function's name.
            missed: What to do about runs that could not start on time. See :meth:`every`.
            cut_off: What to do about a run that was aborted. See :meth:`every`.
            timeout_s: How many seconds a run may take. See :meth:`every`.
            retries: How many more times to try a run that raises an exception or times out. See :meth:`every`.
            grace_s: How many seconds a shutdown waits for a run in progress. See :meth:`every`.

        Raises:
            ConfigurationError: An argument is invalid, or the function cannot be used as a job.
        """
        return self._decorator(
            declare_trigger(Cron, line=line, zone=zone),
            name,
            missed,
            cut_off,
            timeout_s=timeout_s,
            retries=retries,
            grace_s=grace_s,
        )

    def forever[F: JobFunction](self, *, name: str | None = None) -> Callable[[F], F]:
        """Return a decorator that keeps a function, such as a feed consumer, running in one process.

        If the function returns or raises an exception, or its process dies, it is started again. The delay starts at
        about a second and doubles up to about a minute. Once the function has run for a minute, the delay is reset, and
        :meth:`Cluster.doctor` stops reporting the last error. After an exception, it starts in another process, and on
        another host if there is one. If it fails everywhere, the processes take turns. If it keeps returning at once,
        that is not a failure, but :meth:`Cluster.doctor` shows a notice.

        A shutdown, a pause or the loss of the lease ends the run without a grace period: a coroutine is interrupted,
        and ``run.lost`` is set. A regular function gets :class:`RunStopped` from a wait for an item, a change or a
        lock, and otherwise has to take a :class:`Run` and check ``run.lost``. A run stopped by a shutdown or pause
        counts as done. See ``Settings.cleanup_timeout_s`` for a function that does not stop.

        A shutdown and :meth:`stop` wait up to ``settings.shutdown_timeout_s`` for the function. If it is still running,
        the next run waits for it, but only until ``ttl_s`` after this process has shut down its cluster.

        A run started by :meth:`run_now` belongs to its caller, and a pause does not stop it.

        Args:
            name: The job's cluster-wide name. Defaults to the function's name.

        Raises:
            ConfigurationError: The name is invalid, or the function cannot be used as a job.
        """
        return self._decorator(
            PERMANENT, name, "once", "repeat", timeout_s=None, retries=0, grace_s=0, kind=PermanentJob
        )

    def _decorator[F: JobFunction](
        self,
        when: Trigger | Callable[[], Trigger],
        name: str | None,
        missed: Missed,
        cut_off: CutOff,
        *,
        timeout_s: float | None,
        retries: int,
        grace_s: float | None,
        kind: type[Job] = Job,
    ) -> Callable[[F], F]:
        if missed not in ("once", "all", "skip"):
            raise ConfigurationError(f"missed must be 'once', 'all' or 'skip', not {missed!r:.100}")
        if cut_off not in ("skip", "repeat"):
            raise ConfigurationError(f"cut_off must be 'skip' or 'repeat', not {cut_off!r:.100}")
        if timeout_s is not None:
            check_seconds("timeout_s", timeout_s)
        if type(retries) is not int or retries < 0:
            raise ConfigurationError(f"retries must be an int of at least 0, not {retries!r:.100}")
        if grace_s is not None:
            check_seconds("grace_s", grace_s, or_zero=True)
        # The origin gets this constant description, so a change of the settings cannot look like a name conflict.
        trigger, evaluate = (Never("unscheduled"), when) if callable(when) else (when, None)

        def declare(function: F) -> F:
            job_name = getattr(function, "__name__", None) if name is None else name
            if not isinstance(job_name, str) or not 0 < len(job_name) <= 200 or "/" in job_name:
                raise ConfigurationError(
                    f"a job needs a name= of 1 to 200 characters without '/', not {job_name!r:.100}"
                )
            job = kind(
                name=str.__str__(job_name),
                function=function,
                takes_run=_takes_run(function),
                trigger=trigger,
                missed=missed,
                cut_off=cut_off,
                timeout_s=math.inf if timeout_s is None else timeout_s,
                retries=retries,
                grace_s=grace_s,
                origin=origin_of(function, trigger.description) if name is None else None,
                redact=self._scheduler.host.redact,
                calling=self._scheduler.host.calling,
                evaluate=evaluate,
            )
            self._scheduler.add(job)
            return function

        return declare


def _takes_run(function: object) -> bool:
    """Return whether the function expects a Run argument. Raise ConfigurationError if it cannot be used as a job."""
    if callable(function) and not inspect.isgeneratorfunction(function) and not inspect.isasyncgenfunction(function):
        try:
            signature = signature_of(function)
        except ValueError:  # some C functions have no signature
            return False
        for count in (1, 0) if list(signature.parameters)[:1] == ["run"] else (0, 1):
            with contextlib.suppress(TypeError):
                signature.bind(*range(count))
                return bool(count)
    raise ConfigurationError(
        f"a job must be a non-generator function that takes no arguments or a single Run, not {function!r:.100}"
    )


async def _call(job: Job, run: Run) -> Any:
    """Call the job's function on behalf of ``run_now``."""
    with traced(job, run):
        if job.is_async:
            result = job.call(run)
        else:
            async with trio.open_nursery() as nursery:
                finished = trio.Event()
                nursery.start_soon(_signal_cancellation, run, finished)
                outcome = await trio.to_thread.run_sync(call_in_new_thread, job.name, partial(job.call, run))
                finished.set()
            result = outcome.unwrap()
        return await result if inspect.isawaitable(result) else result


async def _signal_cancellation(run: Run, finished: trio.Event) -> None:
    try:
        await finished.wait()
    except trio.Cancelled:
        run.lost.set()
        raise


def scheduler_of(schedule: Schedule) -> Scheduler:
    """Return what runs a schedule's jobs. This is the internal interface for the asyncio and threads wrappers."""
    return schedule._scheduler
