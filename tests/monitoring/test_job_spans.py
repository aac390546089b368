"""Each run of a job is an OpenTelemetry span. ``traced_jobs.py`` runs every job once on schedule and once manually."""

import datetime
import json
import subprocess
import sys
from typing import Any

import pytest
import traced_jobs

pytestmark = pytest.mark.slow

Span = dict[str, Any]

both_kinds = pytest.mark.parametrize("kind", ["plain", "async"])


@pytest.fixture(scope="module", params=["trio", "asyncio", "threads"])
def spans(request: pytest.FixtureRequest) -> list[Span]:
    """The spans of one API, in the order in which they ended."""
    command = [sys.executable, traced_jobs.__file__, request.param]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert 0 == done.returncode, done.stderr
    assert "Failed to detach context" not in done.stderr
    return json.loads(done.stdout)


def named(spans: list[Span], name: str) -> list[Span]:
    return [span for span in spans if span["name"] == name]


def ids(spans: list[Span]) -> list[str]:
    return [span["context"]["span_id"] for span in spans]


@both_kinds
def test_a_span_describes_its_run(spans: list[Span], kind: str) -> None:
    scheduled, manual = named(spans, f"job {kind}_done")
    for span in scheduled, manual:
        attributes = dict(span["attributes"])
        assert datetime.UTC == datetime.datetime.fromisoformat(attributes.pop("replikv.job.due")).tzinfo
        assert {
            "replikv.job.name": f"{kind}_done",
            "replikv.job.attempt": 1,
            "replikv.job.outcome": "done",
        } == attributes
        assert {"status_code": "UNSET"} == span["status"]


def test_a_scheduled_run_is_a_root_span_even_if_the_cluster_started_inside_a_span(spans: list[Span]) -> None:
    scheduled = [named(spans, f"job {name}")[0] for name in traced_jobs.JOBS]
    assert {None} == {span["parent_id"] for span in scheduled}
    traces = [span["context"]["trace_id"] for span in scheduled + named(spans, "startup")]
    assert len(traces) == len(set(traces))


def test_run_now_is_a_child_of_the_callers_span(spans: list[Span]) -> None:
    manual = [named(spans, f"job {name}")[1] for name in traced_jobs.JOBS]
    assert ids(named(spans, "request")) == [span["parent_id"] for span in manual]


@both_kinds
def test_spans_inside_a_job_are_children_of_its_run(spans: list[Span], kind: str) -> None:
    assert ids(named(spans, f"job {kind}_done")) == [span["parent_id"] for span in named(spans, f"inside {kind}_done")]


@both_kinds
def test_a_failed_run_has_an_error_status(spans: list[Span], kind: str) -> None:
    scheduled, manual = named(spans, f"job {kind}_failed")
    for span in scheduled, manual:
        assert ("ERROR", "failed") == (span["status"]["status_code"], span["attributes"]["replikv.job.outcome"])
        assert span["status"]["description"].startswith("ValueError: cannot log in with ")


def test_no_span_contains_a_bound_secret(spans: list[Span]) -> None:
    assert traced_jobs.PASSWORD not in json.dumps(spans)


@both_kinds
def test_a_scheduled_run_that_times_out_has_an_error_status(spans: list[Span], kind: str) -> None:
    span, _ = named(spans, f"job {kind}_timed_out")
    assert "timed out" == span["attributes"]["replikv.job.outcome"]
    assert {"status_code": "ERROR", "description": "it did not finish within 0.2 s"} == span["status"]


@both_kinds
def test_a_manual_run_that_times_out_has_an_error_status(spans: list[Span], kind: str) -> None:
    _, span = named(spans, f"job {kind}_timed_out")
    assert ("ERROR", "timed out") == (span["status"]["status_code"], span["attributes"]["replikv.job.outcome"])
