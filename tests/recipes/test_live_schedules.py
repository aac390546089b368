"""A schedule that is given as a function follows the live settings."""

import asyncio
import dataclasses
import datetime
import enum
import queue
from zoneinfo import ZoneInfo

import pydantic
import pytest
import trio
from support.clusters import id_of, running
from support.polling import until, wait_until

from replikv import Cluster, ConfigurationError, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.control.jobs import describe_job, steer_job
from replikv.jobs.state import JobKeys, JobState, time_of_day
from replikv.recipes import Schedule
from replikv.recipes.jobs.triggers import Cron, Every, parse_trigger
from replikv.testing import override


@dataclasses.dataclass
class Live:
    poll_s: float = 10
    line: str = "0 0 29 2 *"
    zone: str = "UTC"


class Poller:
    """A job with a live interval, which records the second at which each run starts."""

    def __init__(self, cluster, *, takes_s=0, fails=False, **options):
        self.schedule, self.starts, self.dues, self.evaluations = Schedule(cluster), [], [], []
        self.settings = settings = cluster.bind("settings/", Live())

        def interval():
            self.evaluations.append(settings.poll_s)
            return settings.poll_s

        @self.schedule.every(seconds=interval, **options)
        async def work(run):
            self.starts.append(round(trio.current_time()))
            self.dues.append(run.due.timestamp())
            await trio.sleep(takes_s)
            assert not fails


def shown(cluster):
    return describe_job(cluster.store, "work")


async def set_interval(cluster, seconds, *, at):
    await trio.sleep_until(at)
    await cluster.store.put("settings/poll_s", seconds)
    await trio.sleep(0.1)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("missed", ["once", "all", "skip"])
@pytest.mark.parametrize(("seconds", "starts"), [(3, [0, 7, 10, 13, 16]), (8, [0, 8, 16]), (15, [0, 15])])
async def test_a_new_interval_counts_from_the_last_run(seconds, starts, missed, autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster, missed=missed)
        await set_interval(cluster, seconds, at=7)
        assert f"every {seconds} s" == shown(cluster)["when"]
        await trio.sleep_until(18)
        assert (starts, [10, seconds], {}) == (poller.starts, poller.evaluations, shown(cluster)["problems"])


async def test_a_change_after_a_late_run_does_not_repeat_it(autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster)
        await trio.sleep(1)
        await poller.schedule.stop()
        await trio.sleep_until(30)
        poller.schedule.start()
        await set_interval(cluster, 8, at=31)
        await trio.sleep_until(40)
        assert [0, 30, 38] == poller.starts


@pytest.mark.parametrize(("seconds", "dues"), [(2, [0, 25, 27]), (100, [0]), (10, [0, 10, 20]), (0, [0, 10, 20])])
async def test_only_an_unchanged_schedule_catches_up(seconds, dues, autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster, missed="all")
        await trio.sleep(1)
        await poller.schedule.stop()
        await set_interval(cluster, seconds, at=25)
        poller.schedule.start()
        await trio.sleep_until(28)
        assert dues == [round(due - poller.dues[0]) for due in poller.dues]


async def test_correcting_a_short_interval_drops_its_backlog(autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster, takes_s=1, missed="all")
        await set_interval(cluster, 0.06, at=2)
        await set_interval(cluster, 10, at=4.5)
        await trio.sleep_until(16)
        assert [0, 2, 3, 4, 14] == poller.starts


async def test_a_new_cron_line_replaces_the_backlog_with_one_run(autojump_clock):
    async with Cluster("a") as cluster:
        runs, state = [], JobState(when="0 * * * * UTC", next=time_of_day() - 5 * 365 * 86_400)
        await cluster.store.put(JobKeys("work").state, state.stored())

        @Schedule(cluster).cron(lambda: "@yearly", missed="all")
        async def work(run):
            runs.append(run)

        await trio.sleep(1)
        assert 1 == len(runs)


@pytest.mark.parametrize("seconds", [1.1 * 3600, 0])
async def test_a_rounding_error_is_not_mistaken_for_a_schedule_change(seconds, autojump_clock):
    async with Cluster("a") as cluster:
        state = JobState(when=Every(0, 1.1, 0, 0).description, next=time_of_day() - 3 * 3600)
        await cluster.store.update({JobKeys("work").state: state.stored(), "settings/poll_s": seconds})
        poller = Poller(cluster, missed="all")
        await trio.sleep(1)
        assert 3 == len(poller.starts)


async def test_an_overridden_interval_lasts_as_long_as_the_override(autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster)
        await trio.sleep(1)
        with override(poller.settings, poll_s=2):
            await trio.sleep(0.1)
            assert "every 2 s" == shown(cluster)["when"]
        await trio.sleep(0.1)
        assert "every 10 s" == shown(cluster)["when"]


@pytest.mark.portable
async def test_an_owner_that_is_partitioned_during_a_change_causes_no_extra_run(autojump_clock):
    async with running() as peers:
        pollers = [Poller(cluster, missed="all") for cluster in peers.all]
        await until(lambda: sum(len(poller.dues) for poller in pollers) == 2)  # the first run may precede the owner
        await trio.sleep(1)
        owner = shown(peers.all[0])["last"]["node"]
        peers.network.isolate(owner)
        await next(cluster for cluster in peers.all if id_of(cluster) != owner).store.put("settings/poll_s", 20)
        await trio.sleep(12)
        peers.network.heal()
        await trio.sleep(14)
        dues = sorted(due for poller in pollers for due in poller.dues)
        assert [0, 10, 30] == [round(due - dues[0]) for due in dues]


async def test_a_change_during_a_run_is_shown_at_once(autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster, takes_s=15)
        await set_interval(cluster, 20, at=12)
        assert ("every 20 s", True) == (shown(cluster)["when"], shown(cluster)["busy"])
        await set_interval(cluster, 0, at=13)
        await trio.sleep_until(21)
        assert [0, 20] == poller.starts


async def test_a_pending_retry_survives_a_change(autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster, fails=True, retries=2)
        await set_interval(cluster, 100, at=2)
        await trio.sleep_until(20)
        assert poller.dues[:1] * 3 == poller.dues


async def test_a_paused_job_follows_the_setting_and_runs_only_on_request(autojump_clock):
    async with Cluster("a") as cluster:
        poller = Poller(cluster, missed="all")
        await trio.sleep(1)
        await steer_job(cluster.store, "work", "pause")
        await set_interval(cluster, 2, at=12)
        assert "every 2 s" == shown(cluster)["when"]
        await poller.schedule.run_now("work")
        await trio.sleep_until(20)
        await steer_job(cluster.store, "work", "resume")
        await trio.sleep_until(25)
        assert [0, 12, 22, 24] == poller.starts


async def test_a_job_waits_for_its_first_valid_schedule(autojump_clock, caplog):
    async with Cluster("a") as cluster:
        await cluster.store.put("settings/poll_s", -1)
        poller = Poller(cluster)
        await trio.sleep_until(70)
        [finding] = [finding for finding in cluster.doctor() if "job" in finding]
        assert "invalid schedule, so it does not run" in finding
        assert (None, 2) == (shown(cluster)["next"], len(poller.evaluations))
        assert 1 == caplog.text.count("job cannot be scheduled")
        await poller.schedule.run_now("work")
        await set_interval(cluster, 2, at=75)
        assert ([70, 75], {}) == (poller.starts, shown(cluster)["problems"])


@pytest.mark.portable
async def test_the_last_valid_schedule_survives_a_failover(autojump_clock):
    async with running() as peers:
        pollers = {id_of(cluster): Poller(cluster) for cluster in peers.all}
        for seconds in (2, 0):
            await peers.all[0].store.put("settings/poll_s", seconds)
            await trio.sleep(3)
        owner = shown(peers.all[0])["last"]["node"]
        survivor = next(cluster for cluster in peers.all if id_of(cluster) != owner)
        await peers.shutdown(owner)
        await trio.sleep(7)
        dues = sorted(due for poller in pollers.values() for due in poller.dues)
        assert (2, True) == (round(dues[-1] - dues[-2]), dues[-1] > time_of_day() - 3)
        assert ["invalid schedule"] == list(shown(survivor)["problems"])
        assert any("keeps its last valid one (every 2 s)" in finding for finding in survivor.doctor())


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("stored", [3600, 0])
async def test_a_restart_never_uses_the_default(stored, tmp_path):
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("settings/poll_s", 3600)
        first = Poller(cluster)
        await until(lambda: first.starts)
        await cluster.store.put("settings/poll_s", stored)
    cluster = Cluster("a", data_dir=tmp_path)
    second = Poller(cluster)
    async with cluster:
        await until(lambda: second.evaluations and bool(stored) != bool(shown(cluster)["problems"]))
        assert ({stored}, [], "every 1 h") == (set(second.evaluations), second.starts, shown(cluster)["when"])


async def test_a_cron_line_and_its_zone_follow_an_object_that_is_bound_later(autojump_clock):
    async with Cluster("a") as cluster:
        runs = []
        Schedule(cluster).cron(lambda: settings.line, zone=lambda: settings.zone, missed="all", name="work")(
            runs.append
        )
        await trio.sleep(5)
        assert "NameError" in shown(cluster)["problems"]["invalid schedule"]
        settings = cluster.bind("settings/", Live())
        await trio.sleep(1)
        assert ("0 0 29 2 * UTC", {}) == (shown(cluster)["when"], shown(cluster)["problems"])
        changed_at = time_of_day()
        for field, value in (("zone", "Asia/Tokyo"), ("line", "* * * * *"), ("line", "soon")):
            await cluster.store.put(f"settings/{field}", value)
            await trio.sleep(1)
        assert "* * * * * Asia/Tokyo" == shown(cluster)["when"]
        assert "'soon' is not a valid cron" in shown(cluster)["problems"]["invalid schedule"]
        assert changed_at < shown(cluster)["next"] <= time_of_day() + 60


async def test_an_invalid_schedule_reveals_no_secret(autojump_clock, caplog):
    class Secrets(pydantic.BaseModel):
        token: pydantic.SecretStr = pydantic.SecretStr("hunter2-hunter2")

    async with Cluster("a") as cluster:
        settings = cluster.bind("settings/", Secrets())
        Schedule(cluster).cron(settings.token.get_secret_value, name="work")(print)
        await trio.sleep(1)
        assert "hunter2" not in shown(cluster)["problems"]["invalid schedule"] + caplog.text


def test_errors_that_do_not_depend_on_settings_are_raised_at_declaration():
    schedule = Schedule(Cluster("a"))
    with pytest.raises(ConfigurationError, match="minutes"):
        schedule.every(minutes=-1, seconds=lambda: 1)
    with pytest.raises(ConfigurationError, match="time zone"):
        schedule.cron(lambda: "@daily", zone="Nowhere")
    with pytest.raises(ConfigurationError, match="async"):
        schedule.every(seconds=trio.sleep_forever)


def test_a_trigger_can_be_rebuilt_from_its_description():
    for trigger in (Every(0, 0, 0, 0.001), Every(1, 2, 3, 0), Every(36_500, 0, 0, 0), Cron("@daily", "Asia/Tokyo")):
        assert trigger.after(1e9, 1e9) == parse_trigger(trigger.description).after(1e9, 1e9)
    assert not any(map(parse_trigger, ["", "forever", "every x s", "every 0 s", "a b c d e f"]))


def member(value, mixin=object):
    return enum.Enum("Choice", {"ONE": value}, type=None if mixin is object else mixin).ONE


async def test_enum_timedelta_and_zone_arguments_are_stored_as_plain_schedules(autojump_clock):
    class Named(enum.Enum):
        DAILY = 1

        def __str__(self):
            return f"@{self.name.lower()}"

    tokyo, minute = "Asia/Tokyo", datetime.timedelta(minutes=1)
    lines = [member("@daily"), member("0 0 * * *", str), enum.StrEnum("Line", {"ONE": "@daily"}).ONE, Named.DAILY]
    zones = [ZoneInfo(tokyo), member(tokyo), member(tokyo, str), member(ZoneInfo(tokyo))]
    cases = [
        *(("cron", "line", line, "0 0 * * * UTC") for line in lines),
        *(("cron", "zone", zone, f"0 0 * * * {tokyo}") for zone in zones),
        *(("cron", "zone", zone, "0 0 * * * UTC") for zone in (ZoneInfo("UTC"), datetime.UTC)),
        *(("every", "seconds", seconds, "every 1 min") for seconds in (member(60, int), minute, member(minute))),
        ("every", "hours", member(1.5), "every 90 min"),
    ]
    async with Cluster("a") as cluster:
        schedule, expected = Schedule(cluster), {}
        for method, parameter, value, when in cases:
            for argument in (value, lambda value=value: value):
                name = f"job {len(expected)}"
                arguments = ({"line": "@daily"} if method == "cron" else {}) | {parameter: argument}
                getattr(schedule, method)(**arguments, name=name)(trio.lowlevel.checkpoint)
                expected[name] = when
        await trio.sleep(1)
        assert (expected, []) == ({n: describe_job(cluster.store, n)["when"] for n in expected}, cluster.doctor())


def test_invalid_enum_timedelta_and_zone_arguments_are_rejected():
    schedule = Schedule(Cluster("a"))
    with pytest.raises(ConfigurationError, match="unknown time zone"):
        schedule.cron("@daily", zone=datetime.timezone(datetime.timedelta(hours=1)))
    with pytest.raises(ConfigurationError, match="not a valid cron expression"):
        schedule.cron(member("daily"))
    for minutes in (member("5"), datetime.timedelta(minutes=5)):
        with pytest.raises(ConfigurationError, match="minutes must be a number"):
            schedule.every(minutes=minutes)


@pytest.mark.parametrize(("is_bound_first", "when"), [(True, "every 1 h"), (False, "every 10 s")])
async def test_a_schedule_follows_the_defaults_until_its_settings_are_bound(is_bound_first, when, autojump_clock):
    cluster, settings, runs = Cluster("a"), Live(), []
    if is_bound_first:
        cluster.bind("settings/", settings)
    async with cluster:
        state = JobState(when="every 1 h", next=time_of_day() + 3540, due=time_of_day() - 60)  # it ran a minute ago
        await cluster.store.update({"settings/poll_s": 3600, JobKeys("work").state: state.stored()})

        @Schedule(cluster).every(seconds=lambda: settings.poll_s)
        async def work(run):
            runs.append(run)

        await trio.sleep(1)
        assert (when, 0 if is_bound_first else 1) == (shown(cluster)["when"], len(runs))


def test_a_live_timedelta_interval_works_with_the_blocking_api():
    cluster, runs = blocking.Cluster("a"), queue.Queue()
    settings = cluster.bind("settings/", Live(3600))
    schedule = blocking_recipes.Schedule(cluster)
    schedule.every(seconds=lambda: datetime.timedelta(seconds=settings.poll_s), name="work")(runs.put)
    with cluster:
        runs.get(timeout=30)
        cluster.store.put("settings/poll_s", 0.01)
        wait_until(lambda: runs.qsize() > 2)


def test_a_live_interval_works_with_asyncio():
    async def main():
        cluster, runs = aio.Cluster("a"), asyncio.Queue()
        settings = cluster.bind("settings/", Live(3600))
        aio_recipes.Schedule(cluster).every(seconds=lambda: settings.poll_s, name="work")(runs.put)
        async with cluster, asyncio.timeout(30):
            await runs.get()
            await cluster.store.put("settings/poll_s", 0.01)
            await runs.get()

    asyncio.run(main())
