"""Log lines: where they are written, how they are formatted, and how duplicates are rate-limited."""

import asyncio
import io
import json
import logging
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import structlog
import trio

from replikv import Cluster, aio, blocking
from replikv.process.logs import CAUSES_MAX, REPEAT_S, Logger, get_logger


class Records(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.records: list[Any] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)

    @property
    def texts(self) -> list[str]:
        return [record.getMessage() for record in self.records]


@pytest.fixture
def records() -> Iterator[Records]:
    """The records that a handler of the logger ``replikv`` gets, at all levels."""
    handler, logger = Records(), logging.getLogger("replikv")
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    yield handler
    logger.setLevel(logging.NOTSET)
    logger.removeHandler(handler)


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


# -- where lines go ----------------------------------------------------------------------------------------------------

PROGRAM = """
import logging, sys, trio
from replikv import Cluster
from replikv.process.logs import get_logger

async def main():
    {before}
    async with Cluster("a") as cluster:
        {within}
        await cluster.store.put("k", 1)
        cluster.store.subscribe(lambda change: 1 / 0)
        await cluster.store.put("k", 2)
        await trio.sleep(0.1)

trio.run(main)
"""


def run(*, before: str = "pass", within: str = "pass") -> tuple[str, str]:
    """Run a program with one peer and a failing callback. Returns its standard output and standard error."""
    program = PROGRAM.format(before=before, within=within)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    return done.stdout, done.stderr


@pytest.mark.portable
def test_by_default_only_warnings_and_errors_are_written_to_stderr() -> None:
    """Standard output belongs to the application."""
    output, errors = run()
    assert "" == output
    assert "a subscription's callback failed" in errors
    assert "ZeroDivisionError" in errors
    assert "became leader" not in errors


@pytest.mark.slow
def test_standard_library_levels_and_handlers_are_respected() -> None:
    """``replikv`` is the parent of all the library's loggers."""
    output, errors = run(before="logging.basicConfig(level=logging.INFO, stream=sys.stdout)")
    assert "INFO:replikv.driver:became leader node=a term=1" in output
    assert "" == errors
    assert ("", "") == run(before="logging.getLogger('replikv').setLevel(logging.CRITICAL)")


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("when", ["before", "within"])
def test_structlog_is_used_once_it_is_configured(when: str) -> None:
    """This includes loggers that were created before the application imported it."""
    configure = "import structlog; structlog.configure(processors=[structlog.processors.JSONRenderer(default=repr)])"
    output, errors = run(**{when: configure})
    assert '"event": "a subscription\'s callback failed"' in output
    assert '"component": "subscriptions"' in output
    assert "" == errors


@pytest.mark.parametrize("by", ["structlog", "logging"])
def test_a_logging_failure_does_not_reach_the_caller(
    records: Records, capsys: pytest.CaptureFixture[str], by: str
) -> None:
    """A processor or filter may raise, or a pipe may be closed. The failure is printed to stderr, and repeats are
    suppressed.
    """

    def fail(*_: object) -> Any:
        raise BrokenPipeError("closed")

    if by == "structlog":
        structlog.configure(processors=[fail])
    else:
        records.addFilter(fail)
    logger = get_logger("test")
    logger.warning("first")
    logger.warning("second")
    told = capsys.readouterr().err
    assert 1 == told.count("BrokenPipeError: closed")
    assert "this error caused a replikv log line to be lost: first" in told


class WithoutLevels(structlog.BoundLoggerBase):
    """A wrapper class of an application."""


class WithMsg(structlog.BoundLoggerBase):
    """As the wrapper class for Twisted."""

    def msg(self, event: str, **fields: Any) -> None:
        self._proxy_to_logger("msg", event, **fields)


@pytest.mark.parametrize(
    "wrapper",
    [
        structlog.stdlib.AsyncBoundLogger,
        structlog.stdlib.BoundLogger,
        structlog.BoundLogger,
        structlog.make_filtering_bound_logger(logging.INFO),
        WithoutLevels,
        WithMsg,
    ],
)
@pytest.mark.parametrize("face", ["trio", "asyncio", "threads"])
def test_logging_works_with_every_structlog_wrapper_class(
    wrapper: Any, face: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Lines pass through the application's processors, even if its wrapper class is asynchronous."""
    structlog.configure(wrapper_class=wrapper, processors=[structlog.processors.JSONRenderer()])

    async def use(cluster: Any) -> None:
        async with cluster:
            await cluster.store.put("key", 1)

    if face == "trio":
        trio.run(use, Cluster("a"))
    elif face == "asyncio":
        asyncio.run(use(aio.Cluster("a")))
    else:
        with blocking.Cluster("a") as cluster:
            cluster.store.put("key", 1)
    output, errors = capsys.readouterr()
    assert "" == errors
    assert "a" in [json.loads(line).get("node") for line in output.splitlines()]


class UnprintableError(Exception):
    def __repr__(self) -> str:
        raise AttributeError("no such field")


@pytest.mark.parametrize("kind", [SystemExit, asyncio.CancelledError, UnprintableError, structlog.DropEvent])
def test_an_exception_during_logging_never_stops_the_peer_thread(
    records: Records, capsys: pytest.CaptureFixture[str], kind: type[BaseException]
) -> None:
    """Lost lines are reported, unless they were dropped deliberately."""

    def fail(_: object) -> bool:
        if threading.current_thread() is threading.main_thread():
            return True
        raise kind

    records.addFilter(fail)
    with blocking.Cluster("a") as cluster:
        assert 1 == cluster.store.put("key", 1)
    assert (kind is not structlog.DropEvent) == ("a replikv log line to be lost" in capsys.readouterr().err)


def test_system_exit_propagates_from_a_log_call_on_the_main_thread(records: Records) -> None:
    """It may come from a SIGTERM handler."""
    records.addFilter(lambda _: sys.exit(3))
    with pytest.raises(SystemExit):
        get_logger("test").warning("line")


def test_an_exception_whose_repr_raises_is_still_logged(records: Records) -> None:
    """Callbacks can raise any of the application's exception classes."""
    get_logger("test").exception("failed", exc_info=UnprintableError())
    assert ["failed"] == records.texts


# -- the form of a line ------------------------------------------------------------------------------------------------


def test_fields_are_in_the_text_and_on_the_record(records: Records) -> None:
    """Fields follow the event in the message, and are also attributes of the record. The record names the calling
    function.
    """
    get_logger("part", node="a").warning("peer refused", peer="b", reason="of another cluster", size=3)
    (record,) = records.records
    assert "peer refused node=a peer=b reason='of another cluster' size=3" == record.getMessage()
    assert ("replikv.part", "a", "b", 3) == (record.name, record.node, record.peer, record.size)
    assert "test_fields_are_in_the_text_and_on_the_record" == record.funcName


def test_values_cannot_forge_lines_or_fields(records: Records) -> None:
    """Control characters, quotes and percent signs in values are escaped."""
    get_logger("part").warning("peer refused", reason="x\nERROR disk=full %s", peer="b=1", empty="")
    assert [r"peer refused reason='x\nERROR disk=full %s' peer='b=1' empty=''"] == records.texts


def test_a_field_that_clashes_with_a_record_attribute_gets_an_underscore(records: Records) -> None:
    """This covers the standard attributes, and those that the application's record factory adds."""
    factory = logging.getLogRecordFactory()

    def with_node(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = factory(*args, **kwargs)
        record.node = "host-7"
        return record

    logging.setLogRecordFactory(with_node)
    try:
        get_logger("part", node="a").warning("event", name="n", message="m")
    finally:
        logging.setLogRecordFactory(factory)
    (record,) = records.records
    assert ("host-7", "a", "n", "m") == (record.node, record.node_, record.name_, record.message_)


@pytest.mark.parametrize("message", ["plain", "secret"])
@pytest.mark.parametrize("options", [{}, {"level": "warning"}, {"level": "info"}], ids=str)
def test_an_exception_is_logged_at_the_given_level(records: Records, options: dict[str, Any], message: str) -> None:
    log = get_logger("test", redact=lambda text: text.replace("secret", "***"))
    log.exception("failed", exc_info=ValueError(message), **options)
    assert [options.get("level", "error")] == [record.levelname.lower() for record in records.records]


def test_an_exception_is_rendered_by_both_logging_and_structlog() -> None:
    log, stream = get_logger("part"), io.StringIO()
    handler = logging.StreamHandler(stream)
    logging.getLogger("replikv").addHandler(handler)
    try:
        log.exception("failed", exc_info=ValueError("of the standard library"))
    finally:
        logging.getLogger("replikv").removeHandler(handler)
    assert "ValueError: of the standard library" in stream.getvalue()
    plain = [structlog.processors.format_exc_info, structlog.processors.KeyValueRenderer()]  # without colours
    structlog.configure(processors=plain, logger_factory=structlog.PrintLoggerFactory(stream))
    log.exception("failed", exc_info=ValueError("of structlog"))
    assert "ValueError: of structlog" in stream.getvalue()


# -- how often ---------------------------------------------------------------------------------------------------------


def refuse(log: Logger, reason: str, times: int = 1) -> None:
    for attempt in range(times):
        log.bind(attempt=attempt).warning("peer refused", peer="b", reason=reason)


def test_duplicate_lines_are_rate_limited(records: Records) -> None:
    """The next line that is written reports how many were suppressed. Lines that differ only in bound fields count as
    duplicates.
    """
    clock = Clock()
    log = get_logger("part", clock=clock)
    refuse(log, "secret", 100)
    clock.now += REPEAT_S - 1
    refuse(log, "secret")
    assert ["peer refused attempt=0 peer=b reason=secret"] == records.texts
    clock.now += 1
    refuse(log, "secret", 5)
    assert ["peer refused attempt=0 peer=b reason=secret repeated=100"] == records.texts[1:]
    clock.now += REPEAT_S
    refuse(log, "secret")
    assert ["peer refused attempt=0 peer=b reason=secret repeated=4"] == records.texts[2:]


def test_distinct_lines_are_not_rate_limited(records: Records) -> None:
    """Lines are distinct if their reason, peer or event differs, or if they come from separate loggers."""
    log = get_logger("part", clock=Clock())
    refuse(log, "secret")
    refuse(log, "cluster")
    log.warning("peer refused", peer="c", reason="secret")
    log.warning("refused", peer="b", reason="secret")
    refuse(get_logger("part", clock=Clock()), "secret")
    assert 5 == len(records.texts)


def test_debug_lines_are_all_written(records: Records) -> None:
    """They are meant to show each step."""
    log = get_logger("part")
    for _ in range(3):
        log.debug("connected")
    assert 3 == len(records.texts)


def test_the_number_of_distinct_lines_per_event_is_bounded(records: Records) -> None:
    """Other peers can cause an unlimited variety of field values. Beyond CAUSES_MAX, further lines for that event count
    as duplicates.
    """
    clock = Clock()
    log = get_logger("part", clock=clock)
    for number in range(10 * CAUSES_MAX):
        refuse(log, str(number))
    assert CAUSES_MAX + 1 == len(records.texts)
    log.warning("disk full")
    assert "disk full" == records.texts[-1]
    clock.now += REPEAT_S
    refuse(log, "new")
    assert "peer refused attempt=0 peer=b reason=new" == records.texts[-1]
