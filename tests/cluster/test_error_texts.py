"""The application's errors are stored, shown and logged without secrets or the passwords in URLs."""

import dataclasses
import traceback

import pytest
import trio
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from structlog.testing import capture_logs

from replikv import Cluster, SchemaError
from replikv.control.jobs import describe_job
from replikv.jobs.state import JobHistory, JobKeys, JobState
from replikv.masking import ERROR_CHARACTERS_MAX, HIDDEN, error_text
from replikv.opentelemetry import traced
from replikv.recipes import Queue, Schedule

URL = "amqp://feed:tangerine@mq/"
MASKED_URL = f"amqp://feed:{HIDDEN}@mq/"
MESSAGE = f"{URL} refused swordfish"
MASKED = f"{MASKED_URL} refused {HIDDEN}"


@dataclasses.dataclass
class Broker:
    token: str = dataclasses.field(default="swordfish", repr=False)


@pytest.fixture
async def cluster():
    async with Cluster("a") as cluster:
        cluster.bind("broker/", Broker())
        yield cluster


async def fail(*_):
    raise ConnectionError(MESSAGE)


def fail_at_once(*_):
    raise ConnectionError(MESSAGE)


async def job(cluster):
    Schedule(cluster).every(days=1, name="work")(fail)


async def permanent_task(cluster):
    Schedule(cluster).forever(name="work")(fail)


async def schedule_function(cluster):
    Schedule(cluster).every(seconds=fail_at_once, name="work")(fail)


async def callback(cluster):
    cluster.on_change("key")(fail)


async def subscription(cluster):
    cluster.store.subscribe(fail, on_error=fail)


async def background_task(cluster):
    cluster.accompany("task", fail)


async def leader(cluster):
    with pytest.raises(ConnectionError, match=MESSAGE):
        await cluster.lead("work", fail)


async def consumer(cluster):
    queue = Queue(cluster.store, "mails", max_deliveries=1)
    await queue.put(1)
    with pytest.raises(ConnectionError, match=MESSAGE):
        async with queue.take():
            await fail()


@pytest.mark.parametrize(
    "start", [job, permanent_task, schedule_function, callback, subscription, background_task, leader, consumer]
)
async def test_a_failure_is_reported_without_secrets(start, cluster, autojump_clock):
    with capture_logs() as logs:
        await start(cluster)
        await cluster.store.put("key", 1)
        await trio.sleep(0.5)
    stored = [*cluster.store.items(), *cluster.store.items("_replikv/jobs/")]
    everything = f"{logs} {cluster.doctor()} {stored}"
    assert MASKED in str(logs)
    assert "tangerine" not in everything
    assert "swordfish" not in everything


class ApiError(ConnectionError):
    """Formatting this exception looks up ``__notes__``, which raises KeyError."""

    def __getattr__(self, name):
        return {}[name]


async def fail_oddly(*_):
    raise ApiError(MESSAGE)


@pytest.mark.parametrize(
    "start",
    [
        lambda cluster: Schedule(cluster).every(days=1)(fail_oddly),
        lambda cluster: cluster.on_change("key")(fail_oddly),
        lambda cluster: cluster.store.subscribe(fail_oddly, on_error=fail_oddly),
        lambda cluster: cluster.accompany("task", fail_oddly),
    ],
    ids=["job", "callback", "subscription", "background_task"],
)
async def test_an_exception_that_cannot_be_formatted_does_not_stop_the_peer(start, cluster, autojump_clock):
    with capture_logs() as logs:
        start(cluster)
        await cluster.store.put("key", 1)
        await trio.sleep(0.5)
        with pytest.raises(ApiError):
            await cluster.lead("leader", fail_oddly)
    assert sum(MASKED in line.get("reason", "") for line in logs) >= 2
    assert "swordfish" not in f"{logs} {cluster.doctor()}"
    assert cluster.healthy()


async def test_a_secret_with_several_lines_is_masked_in_an_exception_group(cluster, autojump_clock):
    pem = "-----BEGIN KEY-----\nswordfish0123456789\r\n\n9876543210\n-----END KEY-----"
    await cluster.store.put("broker/token", pem)

    @Schedule(cluster).every(days=1)
    async def work():
        raise ExceptionGroup("both failed", [ValueError(f"bad key: {pem}"), ExceptionGroup("nested", [OSError(pem)])])

    with capture_logs() as logs:
        await trio.sleep(0.5)
    (line,) = [line for line in logs if line["event"] == "a job has failed"]
    assert f"ValueError: bad key: {HIDDEN}" in line["reason"]
    assert (False, False) == ("0123456789" in line["reason"], "9876543210" in line["reason"])


async def test_a_secret_in_the_cause_of_an_error_is_not_logged(cluster, autojump_clock):
    @Schedule(cluster).every(days=1)
    async def work():
        raise RuntimeError("no broker") from ConnectionError(MESSAGE)

    with capture_logs() as logs:
        await trio.sleep(0.5)
    (line,) = [line for line in logs if line["event"] == "a job has failed"]
    assert MASKED == str(line["exc_info"].__cause__)
    assert all(part in line["reason"] for part in (MASKED, "in work", "RuntimeError: no broker"))


async def test_the_exception_is_logged_if_only_a_path_resembles_a_secret(cluster, autojump_clock):
    await cluster.store.put("broker/token", "test_error_texts")
    error = ValueError("not valid UTF-8: \udcff")

    @Schedule(cluster).every(days=1)
    async def work():
        raise error

    with capture_logs() as logs:
        await trio.sleep(0.5)
    assert [error] == [line["exc_info"] for line in logs if line["event"] == "a job has failed"]


async def test_the_span_of_a_write_records_its_exception_without_secrets(cluster, autojump_clock):
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with pytest.raises(ConnectionError, match=MESSAGE):
        await traced(cluster.store, provider.get_tracer("test")).transact(fail_at_once)
    with pytest.raises(SchemaError):
        await traced(cluster.store.typed("brokers/", Broker), provider.get_tracer("test")).put("key", 1)
    span, typed = exporter.get_finished_spans()
    assert f"ConnectionError: {MASKED}" == span.status.description
    assert (MASKED, 1) == (span.events[0].attributes["exception.message"], len(typed.events))
    assert "tangerine" not in span.to_json()


async def test_a_password_that_an_earlier_release_stored_is_not_shown(cluster, autojump_clock):
    state = JobState(when="every 1 d", run="1", outcome="failed", error=URL, schedule_error=URL)
    keys, queue = JobKeys("work"), Queue(cluster.store, "mails", max_deliveries=1)
    await cluster.store.update({keys.state: state.stored(), keys.history: JobHistory((state.last_run,)).stored()})
    shown = f"{describe_job(cluster.store, 'work')} {cluster.doctor()}"
    assert (True, False) == (MASKED_URL in shown, "tangerine" in shown)

    await consumer(cluster)
    (key,) = [key for key in cluster.store if "/failures/" in key]
    await cluster.store.put(key, {"deliveries": 1, "error": URL})
    assert [MASKED_URL] == [dead.error for dead in queue.dead_items()]


@pytest.mark.parametrize("options", [{}, {"version": 2, "upgrade": {1: fail_at_once}}], ids=["validator", "upgrade"])
async def test_a_schema_error_does_not_quote_a_password(options, cluster, autojump_clock):
    @dataclasses.dataclass
    class Record:
        __post_init__ = fail_at_once

    await cluster.store.put("records/a", {"schema-version": 1})
    with pytest.raises(SchemaError) as caught:
        cluster.store.typed("records/", Record, **options)["a"]
    assert MASKED_URL in str(caught.value)


async def test_a_secret_that_overlaps_a_url_does_not_expose_its_password(cluster, autojump_clock):
    await cluster.store.put("broker/token", "login failed: amqp://feed:other@elsewhere/")
    assert f"{HIDDEN}@mq/" == cluster.job_host.redact(f"login failed: {URL}")


async def test_truncating_a_stored_error_does_not_expose_a_password(cluster, autojump_clock):
    @Schedule(cluster).every(days=1)
    async def work():
        raise ValueError("x" * 470 + URL)

    await trio.sleep(0.5)
    assert describe_job(cluster.store, "work")["last"]["error"].endswith("amqp://feed:******")


def test_a_huge_error_is_truncated_without_exposing_a_password():
    padding = "x" * (ERROR_CHARACTERS_MAX - len("OSError: amqp://feed:tang"))
    assert f"OSError: {padding}amqp://feed:{HIDDEN}" == error_text(OSError(padding + URL * 100_000))


@pytest.mark.parametrize(
    "text", ['{"origin":"http://localhost:3000","user":"ann@example.org"}', "http://[::1]:8080/users/ann@example.org"]
)
def test_a_port_is_not_a_password(text):
    assert text == error_text(text)


@pytest.mark.parametrize("start", [job, callback, subscription, background_task, leader])
async def test_a_masked_failure_still_has_an_exception_with_the_failing_function(start, cluster, autojump_clock):
    with capture_logs() as logs:
        await start(cluster)
        await cluster.store.put("key", 1)
        await trio.sleep(0.5)
    text = "".join(traceback.format_exception(next(line["exc_info"] for line in logs if "exc_info" in line)))
    assert (True, True, False) == (", in fail\n" in text, f"ConnectionError: {MASKED}" in text, "swordfish" in text)


async def test_on_error_receives_the_original_of_a_masked_exception(cluster, autojump_clock):
    error, received = ConnectionError(MESSAGE), []

    def callback(change, password="swordfish"):
        raise error

    cluster.store.subscribe(callback, on_error=received.append)
    await cluster.store.put("key", 1)
    await trio.sleep(0.5)
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    assert ([error], MESSAGE, "swordfish") == (received, str(error), frame.f_locals["password"])


async def logged_failure(cluster, function):
    with capture_logs() as logs:
        Schedule(cluster).every(days=1, name="work")(function)
        await trio.sleep(0.5)
    return next(line for line in logs if line["log_level"] == "error")


async def test_an_exception_without_a_secret_is_logged_as_it_is(cluster, autojump_clock):
    async def work(password="unused"):
        raise OSError(len(f"amqp://feed:{password}@mq/") * "long" * 1000)

    assert isinstance((await logged_failure(cluster, work))["exc_info"], OSError)


async def test_a_long_masked_traceback_keeps_its_end(cluster, autojump_clock):
    async def work():
        raise ConnectionError(MESSAGE) from OSError("x" * 2 * ERROR_CHARACTERS_MAX)

    assert (await logged_failure(cluster, work))["reason"].endswith(f"ConnectionError: {MASKED}\n")
