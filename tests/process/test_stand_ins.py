"""An exception that quotes a secret reaches logging handlers as a masked copy, without any variables."""

import gc
import io
import itertools
import logging
import traceback
import types

import pytest
import structlog
from structlog.testing import capture_logs

from replikv.process.logs import get_logger

SECRET = "sword" + "fish"


def redact(text):
    return text.replace(SECRET, "***")


@pytest.fixture(params=["logging", "structlog"])
def logged(request, caplog):
    """A function that logs an exception, and returns what a handler or a processor receives in its place."""

    def log(error):
        if request.param == "logging":
            get_logger("test", redact=redact).exception("failed", exc_info=error)
            assert SECRET not in caplog.text
            return caplog.records[-1].exc_info[1]
        with capture_logs() as lines:
            structlog.configure()
            get_logger("test", redact=redact).exception("failed", exc_info=error)
        assert SECRET not in repr(lines)
        return lines[-1]["exc_info"]

    return log


class PaymentError(Exception):
    def __init__(self, message, *hidden, **attributes):
        super().__init__(message, *hidden)
        vars(self).update(attributes)

    def __str__(self):
        return self.args[0]

    __repr__ = __str__


class BatchError(ExceptionGroup):
    def __str__(self):
        return SECRET


def connect(error, password):
    raise error


def raised(error, **links):
    """Return the error with a traceback that has the secret in a local variable."""
    try:
        connect(error, SECRET)
    except BaseException:
        for name, value in links.items():
            setattr(error, f"__{name}__", value)
    return error


def locations(error):
    return [
        (frame.f_globals["__name__"], frame.f_code.co_filename, frame.f_code.co_name, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]


def reachable(error):
    """Return the exceptions, frames and data that an exception refers to."""
    found, pending = {}, [error]
    while pending:
        if id(each := pending.pop()) not in found and not isinstance(each, type | types.FunctionType):
            found[id(each)] = each
            is_frame = isinstance(each, types.FrameType)
            pending += [dict(each.f_locals), each.f_globals, each.f_back] if is_frame else gc.get_referents(each)
    return list(found.values())


PLACES = {
    "message": lambda: raised(PaymentError(f"bad key {SECRET}")),
    "cause": lambda: raised(PaymentError("declined"), cause=raised(OSError(SECRET))),
    "context": lambda: raised(PaymentError("declined"), context=raised(OSError(SECRET))),
    "note": lambda: raised(PaymentError("declined"), notes=[SECRET]),
    "member": lambda: raised(ExceptionGroup("failed", [OSError(), raised(OSError(), notes=[SECRET])])),
    "late_member": lambda: raised(ExceptionGroup("failed", [*map(OSError, range(99)), PaymentError("", SECRET)])),
    "group_text": lambda: raised(BatchError("failed", [OSError()])),
    "argument": lambda: raised(PaymentError("declined", SECRET)),
    "attribute": lambda: raised(PaymentError("declined", url=f"/hooks/{SECRET}")),
    "detail": lambda: raised(PaymentError("declined", detail={"key": SECRET})),
    "source": lambda: raised(SyntaxError("invalid", ("app.ini", 1, 1, SECRET))),
    "separator": lambda: raised(PaymentError(f"a\x1eb\x1e{SECRET}"), cause=OSError(SECRET)),
    "exit": lambda: raised(SystemExit(SECRET)),
}


@pytest.mark.parametrize("place", PLACES)
def test_a_copy_has_the_type_name_and_locations_but_no_secret_and_no_variables(logged, place):
    error = PLACES[place]()
    before = traceback.format_exception(error)
    copy = logged(error)
    assert (type(error).__module__, type(error).__name__) == (type(copy).__module__, type(copy).__name__)
    assert locations(error) == locations(copy)
    gc.collect(0)
    objects = reachable(copy)
    frames = [each for each in objects if isinstance(each, types.FrameType)]
    assert [({}, None)] * len(frames) == [(dict(frame.f_locals), frame.f_back) for frame in frames]
    assert {"__name__"} == {name for frame in frames for name in frame.f_globals} - {"__builtins__"}
    assert [] == [each for each in objects if each is error or (isinstance(each, str) and SECRET in each)]
    assert before == traceback.format_exception(error)


def test_causes_notes_and_members_are_masked_and_keep_their_tracebacks(logged):
    member = raised(OSError(f"bad key {SECRET}"), notes=[f"tried {SECRET}"], context=raised(KeyError("a")))
    copy = logged(raised(ExceptionGroup("failed", [member]), cause=ValueError(SECRET)))
    (first,) = copy.exceptions
    assert ["failed (1 sub-exception)", "***", "bad key ***\ntried ***", "'a'"] == [
        str(each) for each in (copy, copy.__cause__, first, first.__context__)
    ]
    assert locations(member) == locations(first)


def test_a_suppressed_context_is_left_out(logged):
    copy = logged(raised(OSError(SECRET), context=KeyError(SECRET), suppress_context=True))
    assert (None, None) == (copy.__cause__, copy.__context__)


def test_a_copy_is_not_linked_to_the_exception_being_handled(logged):
    try:
        connect(OSError(SECRET), SECRET)
    except OSError as exc:
        copy = logged(exc)
    assert copy.__context__ is None


def test_an_exception_that_quotes_no_secret_is_passed_on_with_its_variables(logged):
    error = raised(PaymentError("declined", code="51"), cause=OSError("timed out"))
    assert error is logged(error)


def test_a_long_exception_chain_with_a_cycle_is_truncated(logged):
    errors = [OSError(SECRET) for _ in range(100)]
    for error, cause in zip(errors, [*errors[1:], errors[0]], strict=True):
        error.__cause__ = cause
    assert 32 == sum(isinstance(each, Exception) for each in reachable(logged(errors[0])))


def test_an_exception_that_cannot_be_inspected_keeps_its_traceback(logged):
    class BrokenError(Exception):
        def __str__(self):
            raise RuntimeError

    error = raised(BrokenError(SECRET))
    assert locations(error) == locations(logged(error))


def test_a_renderer_that_shows_variables_can_format_a_copy():
    stream = io.StringIO()
    processors = [structlog.processors.dict_tracebacks, structlog.processors.JSONRenderer()]
    structlog.configure(processors=processors, logger_factory=structlog.PrintLoggerFactory(stream))
    get_logger("test", redact=redact).exception("failed", exc_info=PLACES["cause"]())
    assert (True, False) == ('"name": "connect"' in stream.getvalue(), SECRET in stream.getvalue())


def test_a_failure_to_mask_is_not_raised_and_reveals_nothing(caplog):
    get_logger("test", redact=lambda text: {}[text]).exception("failed", exc_info=raised(OSError(SECRET)))
    assert ["OSError, which could not be searched for secrets"] == [record.reason for record in caplog.records]
    assert SECRET not in caplog.text


def test_a_failing_filter_does_not_print_the_original(capsys, monkeypatch):
    monkeypatch.setattr(logging.getLogger("replikv.test"), "filters", [lambda record: 1 / 0])
    try:
        connect(OSError(SECRET), SECRET)
    except OSError as exc:
        get_logger("test", redact=redact).exception("failed", exc_info=exc)
    printed = capsys.readouterr().err
    assert (True, False) == ("ZeroDivisionError" in printed, SECRET in printed)


def test_a_frame_of_the_copy_has_a_position_as_djangos_error_mail_expects(logged):
    for link in logged(raised(ValueError(SECRET))).__traceback__, raised(ValueError()).__traceback__:
        assert next(itertools.islice(link.tb_frame.f_code.co_positions(), link.tb_lasti // 2, None))


def test_a_line_of_source_with_a_secret_is_not_shown(logged):
    with pytest.raises(ValueError, match="fish") as caught:
        connect(ValueError(SECRET), {"password": "swordfish"})
    own, inner = locations(caught.value)
    assert [(own[0], f"<{own[1]}>", *own[2:]), inner] == locations(logged(caught.value))


def test_an_attribute_that_raises_does_not_cause_a_copy(logged):
    class ApiError(Exception):
        detail = property(lambda _: int("<html>"))

    error = raised(ApiError("bad gateway"))
    assert error is logged(error)
