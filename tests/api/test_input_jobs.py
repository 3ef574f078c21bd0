"""Jobs among the arguments of calls, for which the masters hold the calls back."""

import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

import tiflow
import tiflow.testing
from tests.support.apps import write_app
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.errors import InvalidArgument, NotFound

pytestmark = pytest.mark.tier(2)

LONG_S = 60 * SLOWDOWN
same = tiflow.task(lambda value: value)
total = tiflow.task(lambda *values, more=0: sum(values) + more)
zeros = tiflow.task(lambda size: bytes(size))
flow = tiflow.workflow(lambda value: [value])
gate = tiflow.workflow(lambda: tiflow.signal("open").result())


@pytest.fixture
def client(client: tiflow.Client) -> Iterator[tiflow.Client]:
    yield client
    client.close(cancel=True)


def dependents_of(job: Any) -> list[Any]:
    return [same.start(job), same.start_map([job]), flow.start(job), same.submit(job), *total.map([1, 2], more=job)]


def test_every_kind_of_call_waits_in_the_cluster_and_receives_the_result(client: tiflow.Client):
    first = gate.start()

    dependents = dependents_of(first)
    chained = total.start(dependents[0], first, more=same.start(1))

    assert dependents[0].info().waiting[0] == f"it waits for job {first.id} among its arguments"
    assert dependents[0].info().arguments == f"value=<job {first.id}>"
    eventually(lambda: all(future.part and future.part.is_accepted for future in dependents[3:]))
    first.signal("open", 5)
    assert tiflow.gather([*dependents, chained], LONG_S) == [5, [5], [5], 5, 6, 7, 11]


def test_more_results_than_the_masters_copy_reach_a_function_but_no_command(client: tiflow.Client):
    jobs = tiflow.task(lambda number: f"{number:16000}").start_many(range(270))
    tiflow.gather(jobs, LONG_S)
    parse = tiflow.task(lambda before, texts, after: [*before, *map(int, texts), after])

    parsed = parse.start(same.start_map([-1]), jobs, tiflow.put(270))

    assert parsed.result(LONG_S) == list(range(-1, 271))
    with pytest.raises(InvalidArgument, match=r"exceed 4 MiB; pass tiflow.gather"):
        tiflow.command(["test", "-n", "{item}"]).options(id="too-many-results").start_map(jobs)
    with pytest.raises(NotFound):
        client.job("too-many-results").info()
    tiflow.command(["true"]).options(delay="1h").start_map(jobs).cancel()  # it only waits, so it is accepted


def test_the_result_is_kept_for_the_call_even_if_its_job_is_deleted(client: tiflow.Client):
    large, nothing = zeros.start(1 << 20), tiflow.command(["true"]).start()
    later = gate.start()
    sizes = tiflow.task(lambda data, other, _: (len(data), other)).start(large, nothing, later)
    workflow = tiflow.workflow(lambda data, _: len(data)).start(large, later)

    for job in (large, nothing):
        job.wait(LONG_S)
        job.delete()
    later.signal("open")

    assert tiflow.gather([sizes, workflow], LONG_S) == [(1 << 20, None), 1 << 20]
    with pytest.raises(NotFound, match="no longer exists"):
        same.start(large)
    assert isinstance(same.submit(large).exception(LONG_S), NotFound)


def test_a_map_stands_for_the_list_of_its_results(client: tiflow.Client):
    items = zeros.start_map([1, 1_000])
    results = [bytes(1), bytes(1_000)]

    assert tiflow.gather([same.start(items), flow.start(items)], LONG_S) == [results, [results]]


@pytest.mark.parametrize("is_by_name", [False, True])
def test_a_workflow_reads_the_results_of_a_map_only_once(client: tiflow.Client, tmp_path: Path, is_by_name: bool):
    @tiflow.workflow
    def wait(items: list[bytes]) -> object:
        return items, tiflow.signal("open").result()

    started: Any = wait
    if is_by_name:
        code = "@tiflow.workflow\ndef wait(items): return items, tiflow.signal('open').result()"
        client.apps.deploy(write_app(tmp_path, code, app="once"))
        started = client.function("once/wait")
    items = zeros.start_map([1, 100_000])
    job = started.start(items)
    eventually(lambda: len(steps_of(job).steps) == 2 and not job.info().tasks.running)

    items.delete()
    job.signal("open", 3)

    assert job.result(LONG_S) == ([bytes(1), bytes(100_000)], 3)
    assert [step.name for step in steps_of(job).steps] == ["tiflow.input", "open"]
    tiflow.testing.replay(wait, job)


def test_a_module_that_only_the_arguments_need_is_imported_outside_the_workflow(
    client: tiflow.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    write_app(tmp_path, "@tiflow.workflow\ndef kind(value): return type(value).__name__", app="late")
    (tmp_path / "late_models.py").write_text("import tiflow\ntiflow.connect()\nclass Order: pass")
    (tmp_path / "late_jobs.py").write_text("import tasks\ntasks.kind.start(1)\nclass Order: pass")
    client.apps.deploy(tmp_path)

    def start(module: str, name: str) -> tiflow.Job[Any]:
        cls = type(name, (), {"__module__": module})
        monkeypatch.setitem(sys.modules, module, ModuleType(module))
        setattr(sys.modules[module], name, cls)
        return client.function("late/kind").start(cls())

    assert start("late_models", "Order").result(LONG_S) == "Order"
    with pytest.raises(RuntimeError, match="submits jobs when it is imported"):
        start("late_jobs", "Order").result(LONG_S)
    with pytest.raises(AttributeError, match="the app must define the classes of its waiting calls"):
        start("late_models", "Refund").result(LONG_S)


def test_a_recorded_run_is_replayed_without_the_jobs_among_its_arguments(client: tiflow.Client, tmp_path: Path):
    code = """
@tiflow.workflow
def check(small, large):
    assert (small, large) == (bytes(1), bytes(1 << 20))
"""
    root = write_app(tmp_path, code, app="replayed")
    client.apps.deploy(root)
    check = runpy.run_path(str(root / "tasks.py"), run_name="tasks")["check"]
    inputs = zeros.start(1), zeros.start(1 << 20)
    runs = flow.start(inputs), client.function("replayed/check").start(*inputs)
    tiflow.gather(runs, LONG_S)

    for job in inputs:
        job.delete()

    tiflow.testing.replay(tiflow.workflow(lambda values: check.__wrapped__(*values)), runs[0])
    tiflow.testing.replay(check, runs[1])


def test_new_code_is_checked_without_the_jobs_among_the_arguments(client: tiflow.Client, tmp_path: Path):
    code = """
@tiflow.workflow
def sizes(*values):
    tiflow.now()
    return [len(value) for value in values], 1 / {}
"""
    client.apps.deploy(write_app(tmp_path / "old", code.format(0), app="checked"))
    inputs = zeros.start(1), zeros.start(1 << 20), zeros.start_map([1, 2])
    run = client.function("checked/sizes").start(*inputs)
    assert run.wait(LONG_S).state == "failed"
    for job in inputs:
        job.delete()
    client.apps.deploy(write_app(tmp_path / "new", code.format(1), app="checked"))

    run.retry()

    assert run.result(LONG_S) == ([1, 1 << 20, 2], 1)


def test_a_run_that_never_got_its_arguments_is_replayed_without_a_cluster(client: tiflow.Client):
    @tiflow.workflow
    def never(value: object) -> None:
        raise AssertionError(f"called with {value}")

    closed, canceled, deleted = gate.start(), gate.start(), same.start_map([1])
    waiting, *ended = map(never.start, (closed, canceled, total.start("text")))
    later = gate.start()
    unread = never.start((deleted, later))
    deleted.wait(LONG_S)
    deleted.delete()
    later.signal("open")
    canceled.cancel()
    tiflow.gather([*ended, unread], LONG_S, return_exceptions=True)
    recordings = [tiflow.testing.record(run) for run in (waiting, *ended, unread)]

    with mock.patch("tiflow.client.connect.read_results") as read_results:
        for recording in recordings:
            tiflow.testing.replay(never, recording)

    read_results.assert_not_called()


@pytest.mark.parametrize("size", [1, 100_000])
def test_a_call_fails_with_the_exception_of_its_input(client: tiflow.Client, size: int):
    def fail(_: object) -> None:
        raise KeyError(bytes(size))

    before = gate.start()
    first = tiflow.task(fail).start(before)
    early = dependents_of(first)
    before.signal("open")
    first.wait(LONG_S)

    for call, of_map, workflow, *futures in (early, dependents_of(first)):
        errors = tiflow.gather([call, workflow, *futures], LONG_S, return_exceptions=True)
        assert [(type(error), error.args) for error in errors] == [(KeyError, (bytes(size),))] * 5
        assert (call.info().state, of_map.wait(LONG_S).state) == ("failed", "failed")


def test_a_call_says_that_its_input_has_failed_if_there_is_no_exception(client: tiflow.Client):
    first = tiflow.command(["false"]).start()

    errors = tiflow.gather([same.start(first), same.submit(first)], LONG_S, return_exceptions=True)

    assert ["a call that it depends on has failed: exit code 1" in str(error) for error in errors] == [True] * 2


@pytest.mark.parametrize("force", [False, True])
def test_a_call_is_canceled_with_its_input(client: tiflow.Client, force: bool):
    first = gate.start()
    dependents = dependents_of(first)

    first.cancel(force=force)

    errors = tiflow.gather(dependents, LONG_S, return_exceptions=True)
    assert [isinstance(error, tiflow.Canceled) for error in errors] == [True] * 6
    for job, error in zip(dependents[:3], errors, strict=False):
        assert str(error) == f"job {job.id} was canceled with its input {first.id}"


def test_a_job_names_the_input_that_has_failed(client: tiflow.Client, cluster: Cluster):
    bad = tiflow.command(["sh", "-c", "exit 3"]).start()
    call, of_map = same.start(bad), same.start_map([same.start(1), bad])

    of_call, of_item = tiflow.gather([call, of_map], LONG_S, return_exceptions=True)

    reason = "a call that it depends on has failed: exit code 3"
    assert str(of_call) == f"job {call.id} did not run because of its input {bad.id}: {reason}"
    assert (of_call.exit_code, of_item.exit_code) == (3, 3)
    assert (of_item.failed_input, of_item.index) == (bad.id, 1)
    verdict = f"job {call.id} did not run, because its input {bad.id} had not succeeded"
    for command in ("get", "retry"):
        done = cluster.cli("job", command, call.id)
        assert f"{verdict}; once {bad.id} has succeeded, run" in done.stdout + done.stderr
        assert "job logs" not in done.stdout + done.stderr
    bad.delete()
    assert call.info().failed_input == bad.id


@pytest.mark.usefixtures("admin")
def test_a_job_of_another_project_is_passed_by_value(client: tiflow.Client):
    client.projects.set("inputs")
    foreign = same.options(project="inputs").start(5)

    assert tiflow.gather([same.start(foreign), same.submit(foreign)], LONG_S) == [5, 5]
    with pytest.raises(NotFound, match="no longer exists"):
        same.start(client.job("disguised", uid=foreign.uid))
