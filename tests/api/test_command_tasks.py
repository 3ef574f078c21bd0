"""Commands are tasks: on a cluster, in eager mode, and when they are called directly."""

from contextlib import suppress
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.rest import Http
from tests.support.work.durable import run, same
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.testing import eager

LONG_S = 60 * SLOWDOWN
CLUSTER = pytest.param("cluster", marks=pytest.mark.tier(2))
only_on_a_cluster = pytest.mark.parametrize("client", [CLUSTER], indirect=True)
HOSTILE = "a b; echo $HOME `id` '\" * {index}"

show = tiflow.command(["printf", "%s", "{item}"], result="stdout")
upper = tiflow.command(["tr", "a-z", "A-Z"], stdin="{item}", result="stdout")
leave = tiflow.command(["sh", "-c", 'exit "$1"', "sh", "{item}"])


@pytest.fixture(params=["eager", CLUSTER])
def client(client: tiflow.Client) -> tiflow.Client:
    """Pass each parameter to the fixture in conftest.py."""
    return client


def test_a_direct_call_runs_the_program_here(tmp_path: Path):
    assert show(HOSTILE) == HOSTILE
    assert upper("text") == "TEXT"
    assert leave(0) is None
    assert tiflow.command(["printf", "\\377"], result="stdout")() == b"\xff"
    assert tiflow.command(["printenv", "A"], env={"A": "<{item}>"}, result="stdout")("b") == "<b>\n"
    tiflow.command(["touch", "made"], cwd=tmp_path)()
    assert (tmp_path / "made").exists()
    with pytest.raises(tiflow.TaskFailed, match=r"a call of sh has failed: exit code 3$") as failure:
        leave(3)
    assert failure.value.exit_code == 3
    with pytest.raises(tiflow.TaskFailed, match=r"cannot be started.*no-such-program"):
        tiflow.command(["no-such-program"])()
    with pytest.raises(tiflow.TaskFailed, match="would be split or run as code"):
        tiflow.command(["sh", "-c", "echo {item}"])("a; true")


@pytest.mark.parametrize(
    ("mistake", "error", "message"),
    [
        (lambda: tiflow.command("gzip a"), InvalidArgument, "must be a list; for a shell"),
        (lambda: tiflow.command([]), InvalidArgument, "argv: is empty"),
        (lambda: tiflow.command(["sleep", 1]), InvalidArgument, r"argv\[1\] = 1: must be a string"),
        (lambda: tiflow.command(["true"], result="stderr"), InvalidArgument, 'must be "stdout"'),
        (lambda: tiflow.command(["true"], items=[1]), TypeError, "to start_map"),
        (lambda: tiflow.command(["true"], setup="a:b"), InvalidArgument, "setup: does not apply to a command"),
        (lambda: show.options(recycle_after=1), InvalidArgument, "recycle_after: does not apply to a command"),
        (lambda: show.start(), TypeError, "needs an argument"),
        (lambda: show.submit("a", "b"), TypeError, "takes one positional argument"),
        (lambda: show.start_map(["a"], level=9), TypeError, "takes one positional argument"),
        (lambda: tiflow.command(["gzip"]).start_map(["a.log"]), TypeError, "would ignore its argument 'a.log'"),
        (lambda: show(b"a"), InvalidArgument, "decode it"),
    ],
)
def test_a_mistake_is_named(mistake, error: type[Exception], message: str):
    with eager(), pytest.raises(error, match=message):
        mistake()


def test_all_ways_of_calling_give_the_same_results(client: tiflow.Client):
    items = [HOSTILE, Path("a/b"), {"n": [1]}]
    expected = [HOSTILE, "a/b", '{"n":[1]}']

    assert tiflow.gather(show.map(items), LONG_S) == expected
    assert show.start_map(items).result(LONG_S) == expected
    assert [show.start_map(range(count)).result(LONG_S) for count in range(3)] == [[], ["0"], ["0", "1"]]
    assert upper.start(show.start("a")).result(LONG_S) == "A"
    assert upper.submit([show.submit("a"), same.start("b")]).result(LONG_S) == '["A","B"]'
    assert upper.submit("a" * 100_000).result(LONG_S) == "A" * 100_000
    assert tiflow.command(["true"]).submit().result(LONG_S) is None


def test_a_command_fails_with_its_exit_code_and_is_retried_on_the_listed_codes(client: tiflow.Client, tmp_path: Path):
    script = 'echo >> "$2"; exit "$1"'
    counted = tiflow.command(["sh", "-c", script, "sh", "{item}", tmp_path / "{item}"], retries=1, backoff=0)
    counted = counted.options(retry_on=4)

    errors = tiflow.gather([counted.submit(3), counted.start(4)], LONG_S, return_exceptions=True)

    assert [(type(error), error.exit_code) for error in errors] == [(tiflow.TaskFailed, 3), (tiflow.TaskFailed, 4)]
    assert [(tmp_path / name).read_text() for name in "34"] == ["\n", "\n\n"]


def test_a_command_is_a_recorded_step(client: tiflow.Client, tmp_path: Path):
    once = tiflow.command(["mkdir", tmp_path / "once"])

    def pipeline():
        once()
        words = tiflow.gather(upper.map(show.map(["a b", "c"])))
        large = upper("a" * 100_000)
        failed = leave.submit(3)
        errors = [failed.exception(), show.submit(failed).exception()]
        tiflow.sleep(0.1)
        return words, large == "A" * 100_000, [error.exit_code for error in errors], show.start("job").result()

    assert run.start(pipeline).result(LONG_S) == (["A B", "C"], True, [3, 3], "job")


def test_a_step_refuses_a_command_whose_outputs_it_cannot_keep():
    with (
        eager(),
        pytest.raises(InvalidArgument, match="outputs: does not apply to a task in a workflow"),
    ):
        run.start(lambda: tiflow.command(["touch", "file"], outputs=["file"])()).result()


def test_a_replay_compares_the_arguments_of_the_program(client: tiflow.Client, tmp_path: Path):
    def changing():
        tiflow.command(["touch", tmp_path / str(len(list(tmp_path.iterdir())))])()
        tiflow.signal("go").result()  # a short sleep may end in the same process, without a replay

    def has_no_process() -> bool:
        info = job.info()
        return info.ended or ("signal go" in "".join(info.waiting) and not info.running)

    job = run.start(changing)
    eventually(has_no_process, within_s=60)
    with suppress(FailedPrecondition):  # the wait for the command may have led to a replay already
        job.signal("go")

    with pytest.raises(Exception, match=r"call touch .* with other arguments"):
        job.result(LONG_S)


def test_a_test_can_replace_a_command():
    with eager() as client:
        client.replace(show, lambda item: f"fake {item}")

        assert [show("a"), show.start("b").result(), run.start(lambda: show("c")).result()] == [
            "fake a",
            "fake b",
            "fake c",
        ]


@only_on_a_cluster
def test_limits_count_the_calls_of_a_command(client: tiflow.Client, tmp_path: Path):
    argv = ["sh", "-c", 'mkdir "$1" && sleep 0.05 && rmdir "$1"', "sh", tmp_path / "{item}"]
    alone = tiflow.command(argv, concurrency=1)
    per_item = tiflow.command(argv, limit=tiflow.Limit("per-item", concurrency=1, key="{item}"))

    for task in (alone, per_item):
        calls = [task.start("a"), task.start_map(["a", "a"]), *task.map(["a", "a"]), run.start(task, "a")]
        tiflow.gather(calls, LONG_S)


@only_on_a_cluster
def test_the_output_of_a_command_is_shown_and_logged(
    client: tiflow.Client, cluster: Cluster, capfd: pytest.CaptureFixture[str]
):
    echo = tiflow.command(["echo", "{item}"])
    echo.submit("submitted").result(LONG_S)
    eventually(lambda: "submitted" in capfd.readouterr().out)

    job = run.start(echo, "as a step")
    job.result(LONG_S)
    (step,) = steps_of(job).steps
    assert (step.name, step.arguments, step.task) == ("echo", "item='as a step'", 1)
    assert [(task.index, task.state) for task in job.tasks()] == [(0, "succeeded"), (1, "succeeded")]
    assert [chunk.data for chunk in job.logs(step.task)] == [b"as a step\n"]
    assert cluster.cli("job", "logs", job.id, check=True).stdout == "[step 1 echo] as a step\n"
    assert cluster.cli("job", "logs", job.id, "--task", "1", check=True).stdout == "as a step\n"
    http = Http.of(cluster)
    assert http.all(f"jobs/{job.id}/tasks?page_size=1", "tasks", "index") == ["0", "1"]
    assert http("GET", f"jobs/{job.id}/tasks/1")["attempts"][0]["exit_code"] == 0


def test_start_returns_before_the_jobs_in_the_item_have_ended(client: tiflow.Client):
    gate = tiflow.workflow(lambda: tiflow.signal("open").result()).start()
    path = tiflow.task(lambda name: Path(name)).start(gate)
    large = tiflow.task(lambda text: text * 10_000).start(gate)
    items = tiflow.task(lambda _: object()).start_map([gate])

    jobs = [
        show.start(gate),
        show.start({"paths": [path], "count": 1}),
        upper.start(large),
        show.start_map([path, "plain", show.start(gate), path]),
        tiflow.command(["true"]).start(items),
    ]

    assert [job.info().state for job in jobs] == ["waiting"] * 5
    gate.signal("open", "a b")
    assert [job.result(LONG_S) for job in jobs] == [
        "a b",
        '{"paths":["a b"],"count":1}',
        "A B" * 10_000,
        ["a b", "plain", "a b", "a b"],
        None,
    ]


def test_a_job_whose_result_cannot_be_an_item_fails_only_its_own_task(client: tiflow.Client):
    make = tiflow.task(lambda index: [object(), b"data", "a" * (2 << 20), "good"][index])

    job = show.start_map([make.start(index) for index in range(4)])

    *errors, good = job.results(return_exceptions=True)
    assert good == "good"
    for error, reason in zip(errors, ["has no JSON copy", "is bytes", "is too large"], strict=True):
        assert isinstance(error, tiflow.TaskFailed)
        assert f"cannot be the item of a command, because it {reason}" in str(error)


def test_a_command_fails_with_the_job_in_its_item(client: tiflow.Client):
    failed = tiflow.task(lambda: {}["key"]).start()
    job = show.start(failed)

    for one in (job, failed):
        with pytest.raises(KeyError):
            one.result(LONG_S)


def test_start_refuses_a_job_that_the_cluster_cannot_put_into_the_item(client: tiflow.Client):
    one, many = show.start("a"), show.start_map(["a", "b"])
    keyed = show.options(limit=tiflow.Limit("per-item", concurrency=1, key="{item}"))

    with pytest.raises(InvalidArgument, match=r"the results of a map .* pass job\.result"):
        show.start(many)
    with pytest.raises(InvalidArgument, match=r"selects files .* pass job\.result"):
        show.options(inputs=["{item}"]).start(one)
    with pytest.raises(InvalidArgument, match="key of a limit"):
        keyed.start(one)


def test_a_command_fails_if_the_only_result_in_its_item_is_too_large(client: tiflow.Client):
    job = show.start(tiflow.task(lambda: "a" * (2 << 20)).start())

    with pytest.raises(tiflow.TaskFailed, match="is too large"):
        job.result(LONG_S)
