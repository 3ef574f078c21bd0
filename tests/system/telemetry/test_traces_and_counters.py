"""Runs are whole traces and counters are exact, although the app buffers everything until its process ends."""

import time
from collections import Counter
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, multiprocess

import tiflow
from tests.support.cluster import eventually

LONG_S = 120
CALLER = 0x1234


def traceparent(trace: int, flags: str = "01") -> dict[str, str]:
    return {"traceparent": f"00-{trace:032x}-{CALLER:016x}-{flags}"}


def spans_of(app, job: tiflow.Job, count: int) -> list[dict[str, Any]]:
    trace = job.info().trace_id

    def found() -> list[dict[str, Any]] | None:
        spans = [span for span in app.read("spans") if span["trace"] == trace]
        return spans if len(spans) >= count else None

    return eventually(found, LONG_S)


def edges(spans: list[dict[str, Any]]) -> Counter[tuple[str, str]]:
    """Count the pairs of a parent's and a child's name. An orphan raises KeyError."""
    names = {span["id"]: span["name"] for span in spans} | {None: "", CALLER: "caller"}
    assert len(names) == len(spans) + 2
    return Counter((names[span["parent"]], span["name"]) for span in spans)


NIGHTLY = {
    ("", "process nightly"): 1,
    ("process nightly", "process echo"): 2,
    ("process nightly", "process renamed"): 1,
    ("process nightly", "process child"): 1,
    ("process child", "process echo"): 1,
}


def test_a_scheduled_run_is_one_trace(app):
    job = app.client.schedules.trigger("shop.nightly")
    job.result(LONG_S)

    assert edges(spans_of(app, job, 6)) == NIGHTLY
    assert job.info().trace_id in app.cluster.cli("job", "get", job.id).stdout
    assert not [span for span in app.read("spans") if "uuid" in span["name"]]


@pytest.mark.parametrize("answer", ["yes", "fail"])
def test_spans_that_are_open_across_waits_are_exported_once(app, answer: str):
    job = app.approval.options(headers=traceparent(len(answer))).start()
    app.until_suspended(job)
    waited_ns = time.time_ns()
    job.signal("go")
    spans_of(app, job, 6)  # the second round has ended its first span
    app.until_suspended(job)

    job.signal("go", answer)

    job.wait(LONG_S)
    spans = spans_of(app, job, 9)
    assert edges(spans) == {
        ("caller", "process approval"): 1,
        ("process approval", "whole"): 2,
        ("process approval", "process echo"): 2,
        ("whole", "before"): 2,
        ("whole", "wait"): 2,
    }
    first = {span["name"]: span for span in sorted(spans, key=lambda span: -span["start"])}
    for name in ("process approval", "whole", "wait"):
        assert first[name]["start"] < waited_ns < first[name]["end"]
    assert first["process approval"]["error"] == {"yes": None, "fail": "LookupError"}[answer]


def test_a_span_keeps_its_id_and_its_start_without_a_step_of_its_own(app):
    job = app.waits_for_an_earlier_future.start()
    app.until_suspended(job)
    waited_ns = time.time_ns()

    job.signal("go")

    spans, run = spans_of(app, job, 4), "process waits_for_an_earlier_future"
    assert edges(spans) == {("", run): 1, (run, "once"): 1, (run, "wait"): 1, ("wait", "inside"): 1}
    assert [span["start"] < waited_ns for span in spans if span["name"] == "wait"] == [True]


@pytest.mark.parametrize(
    "headers",
    [
        {f"h{number}": "v" for number in range(32)},
        traceparent(0),
        traceparent(7, "01-x"),
        {"traceparent": f" {traceparent(8)['traceparent']}"},
    ],
)
def test_unusual_headers_fail_no_child_and_the_job_names_the_right_trace(app, headers: dict[str, str]):
    job = app.nightly.options(headers=headers).start()

    job.result(LONG_S)

    assert spans_of(app, job, 1)


def test_the_jobs_of_a_script_name_the_trace_of_their_caller(app):
    with app.cluster.client():
        function, command = tiflow.task(abs), tiflow.command(["true"])
        headers = {"headers": traceparent(9)}
        jobs = [function.options(**headers).start(1), function.options(**headers).start_map([1])]
        jobs.append(command.options(**headers).start())

    assert [app.client.job(job.id).info().trace_id for job in jobs] == [f"{9:032x}"] * 3


def test_a_task_that_exits_has_a_failed_span(app):
    job = app.exits.options(headers=traceparent(31)).start()

    assert [span["error"] for span in spans_of(app, job, 1)] == ["SystemExit"]


def test_a_canceled_run_has_its_span(app):
    job = app.cleans_up.start()
    app.until_suspended(job)

    job.cancel()

    assert [(span["name"], span["error"]) for span in spans_of(app, job, 1)] == [("process cleans_up", "canceled")]


def test_a_run_whose_replay_differs_has_its_span(app, tmp_path):
    job = app.differs.start(str(tmp_path / "mark"))
    app.until_suspended(job)
    (tmp_path / "mark").touch()

    job.signal("go")

    assert "the replay differs" in job.wait(LONG_S).error
    spans = spans_of(app, job, 2)
    assert edges(spans) == {("", "process differs"): 1, ("process differs", "process echo"): 1}
    assert {span["error"] for span in spans} == {None, "tiflow.TaskFailed"}


def test_a_task_without_a_traced_caller_names_its_trace(app):
    job, many = app.echo.start(1), app.echo.start_map([1, 2])
    tiflow.gather([job, many], timeout=LONG_S)

    assert edges(spans_of(app, job, 1)) == {("", "process echo"): 1}
    assert many.info().trace_id == ""


def test_a_batch_has_one_span_with_links_to_its_callers(app):
    for trace, item in enumerate(("good", "bad"), 100):
        app.pair.options(headers=traceparent(trace)).start(item)

    (span,) = eventually(lambda: [one for one in app.read("spans") if one["name"] == "process pair"], LONG_S)

    assert (span["parent"], span["links"], span["error"]) == (None, [CALLER, CALLER], "LookupError")


def test_a_collector_that_hangs_stops_no_run(app):
    (app.out / "down").touch()
    try:
        job = app.approval.start(1)
        app.until_suspended(job)
        job.signal("go")

        assert job.wait(LONG_S).state == "succeeded"
    finally:
        (app.out / "down").unlink()


def test_counters_are_exact_across_forks_recycled_workers_and_deploys(app):
    for _ in range(2):
        assert app.count.start_map(range(20)).result(LONG_S) == [True] * 20
        assert not [warning for warning in app.deploy().warnings if "fork" in warning]

    registry = CollectorRegistry()
    multiprocess.MultiProcessCollector(registry, f"{app.out}/prometheus")
    assert registry.get_sample_value("calls_total") == 40
    eventually(lambda: sum({one["instance"]: one["value"] for one in app.read("counts")}.values()) == 40, LONG_S)


def test_a_sampled_run_is_traced_whole_or_not_at_all(app):
    app.deploy(OTEL_TRACES_SAMPLER="parentbased_traceidratio", OTEL_TRACES_SAMPLER_ARG="0.5")
    jobs = [app.nightly.start() for _ in range(24)]
    tiflow.gather(jobs, timeout=LONG_S)
    is_sampled = {job: int(job.info().trace_id[16:], 16) < 1 << 63 for job in jobs}

    for job in filter(is_sampled.get, jobs):
        assert edges(spans_of(app, job, 6)) == NIGHTLY
    dropped = {job.info().trace_id for job in jobs if not is_sampled[job]}
    assert 0 < len(dropped) < len(jobs)
    assert not [span for span in app.read("spans") if span["trace"] in dropped]
