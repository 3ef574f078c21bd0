import gc
import math
import multiprocessing
import os.path
import pickle
import signal
import socket
import subprocess
import sys
import sysconfig
import threading
import time
import weakref
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import numpy as np
import pytest
from msgspec import msgpack

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.clocks import VirtualTime
from tiflow.client.client import Client
from tiflow.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from tiflow.python import calls, running
from tiflow.python.encoding import call_parts
from tiflow.python.pickling import script, versions
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api import codec
from tiflow.rpc.api.jobs import RerunLost
from tiflow.rpc.api.starts import StartJobs, SubmitJob
from tiflow.rpc.executor_calls import why_no_output
from tiflow.rpc.status import trailing_metadata
from tiflow.spec.model import Command, JobSpec, RetryPolicy, Selector, TaskSpec, Ulimits
from tiflow.views.records import ExecutorInfo, JobInfo, Repair, TaskCounts, TaskInfo

encode = msgpack.encode


def values(*results: Any) -> bytes:
    """Encode the results of a row. A list [size, sha256] is the location of a large result."""
    return encode([result if isinstance(result, list) else encode(result) for result in results])


def lose_connection(context: Any) -> None:
    context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")


# ---- submitting jobs


def test_a_job_with_calls_of_a_function_is_submitted(client: Client, master: Any):
    job = start_map(client, "wordcount:count_words", range(300), path="examples", id="wc", retries=4, timeout=1.5)

    assert (job.id, job.uid) == ("wc", 1)
    task = master.specs["wc"].task
    assert (task.work.function, task.count, task.timeout_ms) == ("wordcount:count_words", 300, 1_500)
    assert task.work.path == (os.path.abspath("examples"),)
    assert task.retry.attempts == 5
    assert [len(msgpack.decode(block)) for block in task.items] == [256, 44]


def test_a_job_with_commands_is_submitted(client: Client, master: Any):
    job = start_command(client, ["echo", "{index}"], count=4, env={"A": "b"}, cwd="/tmp")

    task = master.specs[job.id].task
    assert job.id.startswith("echo-")
    assert task.work == Command(("echo", "{index}"), "/tmp")
    assert task.env == {"A": "b"}
    assert task.count == 4


def test_a_dropped_client_closes_its_sockets_without_a_garbage_collection(client: Client, master: Any):
    job = start_command(client, ["true"])
    gc.disable()
    try:
        dropped = Client(client.services.masters.addresses)
        dropped.job(job.id)
        channel = weakref.ref(dropped.services.masters.channel(dropped.services.masters.preferred))

        del dropped

        assert channel() is None
    finally:
        gc.enable()


def test_a_negative_delay_starts_the_job_at_once(client: Client, master: Any):
    spec = master.specs[start_command(client, ["true"], delay=-1.5).id]

    assert (spec.delay_ms, spec.start_at_ms) == (0, 0)


def test_options_accept_numpy_numbers(client: Client, master: Any):
    job = start_command(client, ["true"], retries=np.int64(2), timeout=np.float32(1.5))

    task = master.specs[job.id].task
    assert (task.retry.attempts, task.timeout_ms) == (3, 1_500)
    with pytest.raises(InvalidArgument, match="timeout"):
        start_command(client, ["true"], timeout=np.timedelta64(5, "ns"))


def test_options_have_the_same_effect_in_all_kinds_of_jobs(client: Client, master: Any):
    common: Any = {
        "project": "p",
        "priority": 7,
        "labels": {"a": "b"},
        "selectors": ["zone=eu"],
        "resources": {"gpu": 1},
        "placement": {"max_per_executor": 1},
        "retries": 1,
        "backoff": 0.5,
        "timeout": 1.5,
        "grace": 2,
        "ulimits": {"memory": 1 << 30},
    }
    start_command(client, ["true"], **common)
    start_map(client, len, ["a"], **common)
    client.start({"argv": ["true"]}, **common)

    assert len(master.specs) == 3
    for spec in master.specs.values():
        task = spec.task
        assert (spec.project, spec.priority, spec.labels) == ("p", 7, {"a": "b"})
        assert task.selectors[0] == Selector("zone", "eq", ("eu",))
        assert (task.resources, task.placement.max_per_executor) == ({"gpu": 1_000}, 1)
        assert task.retry == RetryPolicy(2, 0.5)
        assert (task.timeout_ms, task.grace_ms, task.ulimits.memory_bytes) == (1_500, 2_000, 1 << 30)


@pytest.mark.parametrize(
    ("options", "kind", "message"),
    [
        ({"timeout_s": 3}, TypeError, "unexpected keyword argument 'timeout_s'; did you mean timeout?"),
        ({"labels": {"a": 1}}, InvalidArgument, "labels = {'a': 1}: each entry must be a string"),
        ({"timeout": float("inf")}, InvalidArgument, "timeout = inf: must be a finite number"),
        ({"grace": "soon"}, InvalidArgument, 'grace = "soon": is not a duration'),
        ({"selectors": "zone=eu"}, InvalidArgument, "selectors = 'zone=eu': must be a list, for example"),
        ({"outputs": "*.csv"}, InvalidArgument, r"outputs = '\*.csv': must be a list"),
    ],
)
def test_an_invalid_option_is_refused(client: Client, options: Any, kind: type[Exception], message: str):
    with pytest.raises(kind, match=message):
        start_command(client, ["true"], **options)


@pytest.mark.parametrize("name", ["slots", "tasks", "jobs"])
@pytest.mark.parametrize("value", [-1, 1 << 60])
def test_an_invalid_quota_is_refused_by_the_name_of_its_argument(client: Client, name: str, value: int):
    with pytest.raises(InvalidArgument, match=f"^{name} = {value}: must be between 0 and 1000000000"):
        client.projects.set("p", **{name: value})


def test_an_error_in_a_job_file_names_the_file_and_the_key_with_dashes(client: Client, tmp_path: Path):
    file = tmp_path / "job.toml"
    file.write_text('argv = ["true"]\nretries = 1\nretry-on = 300')

    with pytest.raises(InvalidArgument, match=r"job\.toml: retry-on = 300: must be between 1 and 255"):
        client.start(file)


def test_a_copy_of_a_job_takes_no_job_file(client: Client, master: Any):
    with pytest.raises(InvalidArgument, match="from_job: starts a copy of that job, so it conflicts with spec"):
        client.start({"argv": ["true"]}, from_job="old")

    assert not master.specs


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"timeout": -1}, "timeout = -1: must be between 1ms and"),
        ({"retries": -2}, "retries = -2: must be between -1 and"),
    ],
)
def test_options_of_a_pool_are_checked_before_it_is_submitted(
    client: Client, master: Any, options: Any, message: str
):
    with pytest.raises(InvalidArgument, match=message):
        client.executor(**options)
    assert not master.specs


def test_a_value_that_equals_its_default_is_not_sent():
    # an older master refuses unknown fields
    task = TaskSpec(Command(("a",)), grace_ms=int("5000"), ulimits=Ulimits())
    spec = JobSpec("j", task, project="".join(["def", "ault"]))

    data = b"".join(
        codec.encode_request(request) for request in (StartJobs((SubmitJob(spec, "t", 1),)), SubmitJob(spec, "t", 1))
    )

    assert not any(name in data for name in (b"grace_ms", b"ulimits", b"project"))


def test_a_tiny_timeout_is_not_unlimited(client: Client, master: Any):
    assert master.specs[start_command(client, ["true"], timeout=0.0004).id].task.timeout_ms == 1
    with pytest.raises(InvalidArgument, match="deadline"):
        start_command(client, ["true"], deadline=-0.0004)


@pytest.mark.parametrize(
    ("function", "name"), [(os.path.join, "posixpath:join"), (math.floor, "math:floor"), (pytest.approx, ":approx")]
)
def test_an_importable_function_is_sent_by_name_with_only_the_own_directories(
    client: Client, master: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, function: Any, name: str
):
    monkeypatch.setattr(sys, "path", [str(tmp_path), *(one for one in sys.path if "python3" in one)])

    python = master.specs[start_map(client, function, ["a"]).id].task.work

    assert (python.function.endswith(name), python.functions) == (True, ())
    assert (python.path, python.program.installed) == ((str(tmp_path),), (sysconfig.get_path("purelib"),))


def test_local_functions_and_items_that_are_not_plain_are_pickled(client: Client, master: Any):
    local, item = (start_map(client, *work) for work in ((lambda item: item + 1, [1]), (math.floor, [(1, 2)])))

    by_value, by_name = (master.specs[job.id].task.work for job in (local, item))
    assert pickle.loads(by_value.functions[0])(1) == 2
    assert "<lambda>" in by_value.function
    assert (by_name.function, by_name.functions) == ("math:floor", ())
    assert by_value.python == by_name.python == versions.PYTHON
    assert master.specs[local.id].task.selectors[0].values == (versions.PYTHON,)
    (call,) = msgpack.decode(master.specs[item.id].task.items[0])
    assert script.Loader().load(call_parts(call.data)[2]) == (((1, 2),), {})
    with pytest.raises(
        InvalidArgument,
        match=r"argument x of call 1, of type lock, cannot be pickled: TypeError: cannot pickle '_thread\.lock'",
    ):
        start_map(client, math.floor, [1, threading.Lock()])


@pytest.mark.parametrize("importer", ["child", "worker"])
def test_a_module_cannot_submit_jobs_while_it_is_imported_for_a_task(client: Client, monkeypatch: Any, importer: str):
    if importer == "child":
        monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    else:
        monkeypatch.setattr(running, "is_importing", True)

    for submit in (client.executor, lambda: start_command(client, ["true"])):
        with pytest.raises(RuntimeError, match='move the submission below `if __name__ == "__main__":`'):
            submit()


def test_a_job_without_items_has_no_tasks(client: Client, master: Any, tmp_path: Path):
    start_map(client, "a:b", [], id="python")
    start_command(client, ["a"], items=[], id="command")
    client.start(JobSpec("glob", TaskSpec(Command(("a",)), 0, items_glob=f"{tmp_path}/*")))

    task_specs = [spec.task for spec in master.specs.values()]
    assert [(task.count, task.items, task.items_from) for task in task_specs] == [(0, (), "")] * 3


def test_argv_must_be_a_list(client: Client):
    with pytest.raises(InvalidArgument, match="must be a list"):
        start_command(client, "echo a")


def test_a_submission_is_repeated_with_the_same_token(client: Client, master: Any):
    master.errors = [lose_connection, lose_connection]

    job = start_command(client, ["true"], id="once")

    assert job.id == "once"
    assert master.calls == ["SubmitJob"] * 3


def test_a_refusal_is_not_repeated(client: Client, master: Any):
    master.errors = [AlreadyExists("job a exists")]

    with pytest.raises(AlreadyExists, match="job a exists"):
        start_command(client, ["true"], id="a")
    assert master.calls == ["SubmitJob"]


# ---- finding a master


def test_all_masters_are_tried_until_one_answers(master: Any):
    master.add_job("a", 1)

    with Client(f"127.0.0.1:1,{master.address}") as client:
        assert client.job("a").info().id == "a"


def test_a_client_follows_the_address_of_the_leader(master: Any, other_master: Any):
    other_master.add_job("a", 1)
    master.errors = [NotLeader(other_master.address)] * 9

    with Client(master.address) as client:
        assert client.job("a").info().id == "a"
        assert client.job("a").info().id == "a"
    assert master.calls == ["GetJob"], "the master that answered is tried first from then on"


def test_a_client_waits_for_a_leader(client: Client, master: Any):
    master.add_job("a", 1)
    master.errors = [NotLeader(None)] * 3

    assert client.job("a").info().id == "a"


def test_a_silent_master_does_not_hide_the_others(master: Any):
    with socket.create_server(("127.0.0.1", 0)) as silent:  # like a host that is down: it does not refuse connections
        host, port = silent.getsockname()
        with Client(f"{host}:{port},{master.address}", _refused_s=0.2) as client:
            assert client.jobs() == ()


@pytest.fixture
def virtual_time(monkeypatch: pytest.MonkeyPatch) -> VirtualTime:
    """Only the pauses between the attempts of a call count toward its timeout."""
    clock = VirtualTime()
    monkeypatch.setattr("tiflow.rpc.to_masters.time", clock)
    return clock


def test_an_error_without_any_master_contains_the_addresses_and_the_remedy(virtual_time: VirtualTime):
    with Client("127.0.0.1:1,127.0.0.1:2", _refused_s=0.2) as client, pytest.raises(Unavailable) as caught:
        client.jobs()

    assert str(caught.value) == (
        "no master answered at 127.0.0.1:1, 127.0.0.1:2: connection refused; is the cluster up? check these addresses"
    )
    assert 0.2 <= round(virtual_time.slept_s, 6) < 1, "it does not wait as long as for masters that may be up"


def test_a_web_server_waits_for_a_restart_once_and_then_fails_fast(
    virtual_time: VirtualTime, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("TIFLOW_APP", "shop")
    with Client("127.0.0.1:1") as client:
        for _ in range(10):
            with pytest.raises(Unavailable, match="connection refused"):
                client.function("shop/send").start()
    assert round(virtual_time.slept_s, 6) == 15


def test_a_client_that_lacks_the_authority_of_its_token_waits_only_once_too(virtual_time: VirtualTime):
    with Client("127.0.0.1:1") as client:
        client.services.masters._fingerprint = "0" * 64
        client.services.masters._token = Mock(authority=lambda: "0" * 64)
        for _ in range(3):
            with pytest.raises(Unavailable, match="no master answers with TLS"):
                client.services.masters.channel("127.0.0.1:1")
    assert 15 <= round(virtual_time.slept_s, 6) < 16


@pytest.mark.usefixtures("virtual_time")
def test_an_error_without_a_leader_says_so(master: Any):
    master.errors = [NotLeader(None)] * 100

    with Client(master.address) as client, pytest.raises(Unavailable, match="no leader is known yet"):
        client.jobs()


@pytest.mark.usefixtures("virtual_time")
def test_the_answer_of_a_master_is_not_hidden_by_later_connection_errors(master: Any):
    master.errors = [NotLeader(None), *[lose_connection] * 100]

    with Client(master.address) as client, pytest.raises(Unavailable, match="no leader is known yet"):
        client.jobs()


@pytest.mark.usefixtures("virtual_time")
def test_a_write_without_an_answer_has_an_unknown_outcome(master: Any):
    master.errors = [lose_connection] * 100

    with (
        Client(master.address) as client,
        pytest.raises(OutcomeUnknown, match="may or may not have taken effect"),
    ):
        start_command(client, ["true"])


def test_a_repeated_deletion_succeeds(client: Client, master: Any):
    master.add_job("a", 1)
    master.errors = [lose_connection]

    client.job("a").delete()

    with pytest.raises(NotFound):
        client.job("a").delete()


def test_invalid_addresses_are_refused_at_once():
    with pytest.raises(InvalidArgument, match="address is empty"):
        Client("")
    with pytest.raises(InvalidArgument, match="has no port"):
        Client("ip0")


# ---- jobs


def test_jobs_are_listed_paused_resumed_and_canceled(client: Client, master: Any):
    master.add_job("a", 3)
    master.add_job("b", 1)

    assert [job.id for job in client.jobs()] == ["a", "b"]
    assert client.job("a").pause().state == "paused"
    assert client.job("a").resume().state == "running"
    assert client.job("a").cancel().state == "canceled"
    assert [job.id for job in client.jobs(state="running")] == ["b"]
    assert client.job("a").info().ended
    with pytest.raises(NotFound, match="there is no job c"):
        client.job("c").info()


def test_wait_returns_when_the_job_has_ended(client: Client, master: Any, after: Any):
    master.add_job("a", 1)
    after(0.2, lambda: master.end("a", "failed", failed=1))

    job = client.job("a").wait(timeout=60)

    assert (job.state, job.failed) == ("failed", 1)
    assert client.job("a").wait().state == "failed"


def test_an_upgrade_with_several_checks_is_announced_once(client: Client, monkeypatch: pytest.MonkeyPatch, capsys):
    checks = [JobInfo(id=f"check-{uid}", uid=uid, type="workflow") for uid in (1, 2)]
    upgraded = JobInfo(id="a", type="workflow", repair=Repair("new"))
    monkeypatch.setattr(client.services.masters, "call", Mock(side_effect=[*checks, upgraded]))
    monkeypatch.setattr(tiflow.Job, "wait", Mock())

    assert tiflow.Job(client, "a", 7).upgrade(progress=True) == upgraded
    assert capsys.readouterr().err == "checking that the new code can continue job a, in job check-1\n"


def test_wait_asks_for_an_answer_within_the_timeout_of_the_client(master: Any, monkeypatch: pytest.MonkeyPatch):
    master.add_job("a", 1)
    call = Mock(return_value=[master.change("a", state="succeeded", tasks=TaskCounts(1, succeeded=1))])
    with Client(master.address, timeout=1) as client:
        monkeypatch.setattr(client.services.masters, "call", call)
        tiflow.Job(client, "a", 7).wait()

    (request,) = call.call_args.args
    assert request.wait_ms == 500


def test_the_error_of_a_wait_that_times_out_contains_the_state_of_the_job(client: Client, master: Any, monkeypatch):
    monkeypatch.setattr("tiflow.rpc.request_timeouts.ANSWER_S", 60)
    master.add_job("a", 3)

    with pytest.raises(TimeoutError, match=r"job a is still running after 0\.2 s \(0 of 3 tasks have ended\)"):
        client.job("a").wait(timeout=0.2)


@pytest.mark.parametrize("progress", [False, True])
def test_a_wait_times_out_while_no_master_answers(progress: bool):
    with Client("127.0.0.1:1", timeout=3_600) as client, pytest.raises(TimeoutError, match="no master answered"):
        client.job("a", uid=1).wait(timeout=0, progress=progress)


def test_short_waits_do_not_keep_asking_a_silent_master(client: Client, master: Any):
    master.add_job("a", 1)
    master.end("a", "failed", failed=1)
    uid = client.job("a").uid
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = f"127.0.0.1:{listener.getsockname()[1]}"
        with Client([silent, master.address]) as polling:
            job = tiflow.Job(polling, "a", uid)
            polling.services.masters.is_new = False  # as if the master had answered earlier calls

            with pytest.raises(TimeoutError) as caught:
                job.wait(timeout=0)

            assert job.wait(timeout=0).state == "failed"
    assert f"no answer from {silent} in time; that master or this machine may be overloaded" in str(caught.value)


def test_a_job_brings_the_modules_of_the_program_only_if_it_may_need_them(
    client, master, tmp_path: Path, monkeypatch
):
    (tmp_path / "only_of_this_test.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    __import__("only_of_this_test")
    start_map(client, "elsewhere:function", [1], id="other")
    start_map(client, "only_of_this_test:function", [1], id="own")

    assert [bool(master.specs[id].task.work.code) for id in ("other", "own")] == [False, True]


def test_a_job_that_has_ended_is_done_without_any_time_to_wait(client: Client, master: Any, monkeypatch: Any):
    monkeypatch.setattr("tiflow.sdk.waiting.ANSWER_S", 60)
    master.add_job("a", 1)
    master.add_row("a", 0, 1, values(5))
    job = client.job("a")
    assert tiflow.wait([job], 0).not_done == {job}

    master.end("a")

    assert tiflow.gather([job], 0) == [5]


def test_jobs_of_different_clusters_are_not_equal(client: Client, other_master: Any):
    with Client(other_master.address) as other:
        assert client.job("a", uid=4) == client.job("a", uid=4) != other.job("a", uid=4)


# ---- results


def test_results_are_yielded_in_the_order_of_the_tasks(client: Client, master: Any, after: Any):
    master.add_job("a", 5)
    master.add_row("a", 3, 5, values("d", "e"))
    after(0.1, lambda: master.add_row("a", 0, 2, values("a", {"b": [1, None]})))
    after(0.2, lambda: master.add_row("a", 2, 3, outcome="failed", error="boom", attempt=3))
    after(0.3, lambda: master.end("a", "failed"))

    results = list(client.job("a").results(details=True))

    assert [result.index for result in results] == [0, 1, 2, 3, 4]
    assert [result.value for result in results] == ["a", {"b": [1, None]}, None, "d", "e"]
    assert [(result.error, result.attempt) for result in results if not result.ok] == [("boom", 3)]


def test_a_failed_task_raises_after_the_results_before_it(client: Client, master: Any):
    master.add_job("a", 3)
    master.add_row("a", 0, 1, values(5))
    master.add_row("a", 1, 2, outcome="failed", error="boom")
    master.end("a", "failed")
    results = client.job("a").results()

    assert next(results) == 5
    with pytest.raises(tiflow.TaskFailed, match=r"task 1 of job a: boom \(its log: `tiflow job logs"):
        next(results)


def test_a_value_is_unpickled_or_replaced_by_its_json_representation(client: Client, master: Any):
    master.add_job("a", 2)
    master.add_row("a", 0, 2, encode([encode(1), calls.encode((1, 2))]))
    master.end("a")

    assert list(client.job("a").results()) == [1, (1, 2)]
    assert [repr(result) for result in client.job("a").results(pickles=False)] == ["1", "[1, 2]"]


def test_a_task_whose_value_has_no_json_copy_has_still_succeeded(client: Client, master: Any):
    master.add_job("a", 1)
    master.add_row("a", 0, 1, encode([calls.encode(object())]))
    master.end("a")

    (result,) = client.job("a").results(details=True, pickles=False)

    assert (result.state, result.ok, "no JSON copy" in result.error) == ("succeeded", False, True)
    with pytest.raises(tiflow.TaskFailed, match="no JSON copy"):
        next(client.job("a").results(pickles=False))


def test_a_value_that_cannot_be_loaded_is_an_error(client: Client, master: Any):
    unknown = calls.encode(Decimal(1)).replace(b"decimal", b"dezimal")
    master.add_job("a", 3)
    master.add_row("a", 0, 3, encode([b"\xc1", unknown, encode(1)]))
    master.end("a")

    damaged, missing, good = client.job("a").results(details=True)

    assert damaged.error.startswith("its result cannot be loaded here: DecodeError: ")
    assert missing.error == "its result cannot be loaded here: ModuleNotFoundError: No module named 'dezimal'"
    assert (missing.state, missing.ok, good.value) == ("succeeded", False, 1)
    with pytest.raises(ValueError, match="MessagePack data is malformed"):
        next(client.job("a").results())


def test_unordered_results_are_yielded_as_tasks_end(client: Client, master: Any):
    master.add_job("a", 3)
    master.add_row("a", 2, 3, values("c"))
    against_hangs = threading.Timer(30, master.end, ["a"])
    against_hangs.start()

    results = client.job("a").results(details=True, ordered=False)
    first = next(results)
    against_hangs.cancel()

    assert first.value == "c"
    assert not client.job("a").info().ended
    master.add_row("a", 0, 2, values("a", "b"))
    master.end("a")
    assert [result.value for result in results] == ["a", "b"]


@pytest.mark.parametrize("ordered", [True, False])
def test_tasks_without_a_row_have_the_state_that_the_master_returns(client: Client, master: Any, ordered: bool):
    master.add_job("commands", 3)
    master.end("commands", succeeded=3)
    master.add_job("canceled", 3)
    master.tasks["canceled"] = [
        TaskInfo(index=0, state="succeeded"),
        TaskInfo(index=2, state="canceled"),
    ]
    master.add_row("canceled", 1, 2, outcome="failed", error="boom")
    master.end("canceled", "canceled", canceled=1)

    assert [result.state for result in client.job("commands").results(details=True, ordered=ordered)] == [
        "succeeded"
    ] * 3
    states = {result.index: result.state for result in client.job("canceled").results(ordered=ordered, details=True)}
    assert states == {0: "succeeded", 1: "failed", 2: "canceled"}


@pytest.mark.parametrize("ordered", [True, False])
def test_the_items_of_results_take_a_request_per_block(client: Client, master: Any, ordered: bool):
    master.add_job("a", 2_000)
    master.change("a", is_map=True)
    for start in range(1_990, 0, -50):  # the other tasks have no row
        master.add_row("a", start, start + 1, values("x"))
    master.end("a", succeeded=2_000)

    results = list(client.job("a").results(details=True, ordered=ordered))

    assert sorted((one.index, one.item) for one in results) == [(index, f"item {index}") for index in range(2_000)]
    assert master.calls.count("ListItems") == 4
    assert len(list(client.job("a").results())) == 2_000
    assert master.calls.count("ListItems") == 4


def test_results_have_no_items_if_the_master_does_not_know_the_request(client: Client, master: Any):
    master.add_job("a", 2)
    master.change("a", is_map=True)
    master.end("a", succeeded=2)
    job = client.job("a")
    master.list_items = lambda request, context: context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found")

    assert [(one.ok, one.item) for one in job.results(details=True)] == [(True, None)] * 2


def test_the_results_of_submitted_calls_are_read_while_their_job_grows(client: Client, master: Any):
    master.add_job("c", 1)
    rows = client.job("c").results(details=True)
    master.add_row("c", 0, 1, msgpack.encode([b"\x01"]))
    assert next(rows).value == 1

    master.change("c", tasks=TaskCounts(3, canceled=1))
    master.add_row("c", 1, 2, msgpack.encode([b"\x02"]))
    assert next(rows).value == 2
    master.end("c")

    assert [(row.index, row.state) for row in rows] == [(2, "canceled")]


def test_a_broken_stream_is_resumed(client: Client, master: Any):
    master.add_job("a", 10)
    for index in range(10):
        master.add_row("a", index, index + 1, values(index))
    master.end("a")
    master.break_stream_after = 4

    assert list(client.job("a").results()) == list(range(10))
    assert master.calls.count("WatchJob") == 2


@pytest.mark.parametrize("ordered", [True, False])
def test_large_results_are_fetched_from_their_executor(client: Client, master: Any, executor: Any, ordered: bool):
    big = ["x" * 5_000 + str(index) for index in range(50)]
    master.add_job("a", 50)
    kept = [executor.keep(index, encode(value)) for index, value in enumerate(big)]
    master.add_row("a", 0, 50, values(*kept), executor="u", address=executor.address)
    master.end("a")

    assert [
        result.value
        for result in sorted(client.job("a").results(details=True, ordered=ordered), key=lambda result: result.index)
    ] == big


@pytest.mark.parametrize("ordered", [True, False])
def test_large_results_are_fetched_shortly_before_they_are_read(
    client: Client, master: Any, executor: Any, monkeypatch: Any, ordered: bool
):
    monkeypatch.setattr("tiflow.client.jobs.results.FETCH_AHEAD_BYTES", 35_000)
    master.add_job("a", 20)
    kept = [executor.keep(index, encode(bytes(10_000))) for index in range(20)]
    master.add_row("a", 0, 20, values(*kept), executor="u", address=executor.address)
    master.end("a")

    results = client.job("a").results(details=True, ordered=ordered)

    assert len(next(results).value) == 10_000
    assert executor.fetched <= 3
    assert len(list(results)) == 19


@pytest.mark.parametrize("sizes", [(300, 250_000, 400, 500), (250_000, 300, 99_000, 2_000, 400)])
def test_copies_are_read_although_their_parts_end_within_a_result(client: Client, master: Any, executor: Any, sizes):
    texts = [str(task) * size for task, size in enumerate(sizes)]
    master.copies = list(map(encode, texts))
    kept = [executor.keep(task, data) for task, data in enumerate(master.copies)]
    master.add_job("a", len(sizes))
    master.add_row("a", 0, len(sizes), values(*kept), executor="gone", has_copy=True)
    master.end("a")

    assert list(client.job("a").results()) == texts


def test_a_damaged_result_is_fetched_again(client: Client, master: Any, executor: Any):
    master.add_job("a", 1)
    master.add_row("a", 0, 1, values(executor.keep(0, encode("good"))), executor="u", address=executor.address)
    master.end("a")
    master.executors = [ExecutorInfo(uid="u", name="e0", address=executor.address, state="alive")]
    executor.damaged = 2

    assert list(client.job("a").results()) == ["good"]


def test_a_result_that_stays_damaged_is_computed_again(client: Client, master: Any, executor: Any):
    master.add_job("a", 1)
    master.add_row("a", 0, 1, values(executor.keep(0, encode("good"))), executor="u", address=executor.address)
    master.end("a")
    master.executors = [ExecutorInfo(uid="u", name="e0", address=executor.address, state="alive")]
    executor.damaged = sys.maxsize
    master.on_rerun = lambda request: master.add_row("a", 0, 1, values("again"), attempt=2)

    assert list(client.job("a").results(rerun_lost=True)) == ["again"]


@pytest.mark.parametrize("ordered", [True, False])
def test_ctrl_c_ends_the_wait_for_a_large_result(client: Client, master: Any, executor: Any, ordered: bool):
    """Even if another thread receives the signal, so that it does not interrupt the wait of the main thread."""
    master.add_job("a", 1)
    master.add_row("a", 0, 1, values(executor.keep(0, encode("good"))), executor="u", address=executor.address)
    master.end("a")
    master.executors = [ExecutorInfo(uid="u", name="e0", address=executor.address, state="alive")]
    executor.damaged = sys.maxsize

    def press_ctrl_c() -> None:
        while not executor.fetched:
            time.sleep(0.01)
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)

    thread = threading.Thread(target=press_ctrl_c)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        next(client.job("a").results(ordered=ordered))
    thread.join()


@pytest.mark.parametrize("ordered", [True, False])
def test_a_result_that_is_lost_with_its_executor_is_computed_again(
    client: Client, master: Any, executor: Any, ordered: bool
):
    master.add_job("a", 2)
    master.add_row("a", 0, 2, values([4, "0" * 64], "small"), executor="dead", address="127.0.0.1:1")
    master.end("a")
    master.executors.append(ExecutorInfo(uid="dead", name="e0", address="127.0.0.1:1", state="gone"))

    def rerun(request: RerunLost) -> None:
        assert (request.id, request.uid, request.row, request.index) == ("a", 7, 0, 0)
        assert request.is_retry
        again = values(executor.keep(0, encode("again"), attempt=2))
        master.add_row("a", 0, 1, again, executor="u", address=executor.address, attempt=2)

    master.on_rerun = rerun

    def read(**options: bool) -> list[Any]:
        results = client.job("a").results(ordered=ordered, details=True, **options)
        return [(one.value, one.attempt) for one in sorted(results, key=lambda one: one.index)]

    assert read() == [(None, 1), ("small", 1)], "the job has ended"
    assert "RerunLost" not in master.calls
    assert read(rerun_lost=True) == read() == [("again", 2), ("small", 1)]
    assert master.calls.count("RerunLost") == 1


def test_a_lost_result_is_reported_only_while_its_job_runs(client: Client, master: Any):
    job = start_command(client, ["true"], id="a")
    master.add_job("a", 1)
    master.add_row("a", 0, 1, values([4, "0" * 64]), executor="dead")
    master.enter = _refuse_rerun

    assert "too many losses" in next(client.job("a").results(details=True)).error
    master.end("a")
    assert "--rerun-lost" in next(job.results(details=True)).error


def test_the_error_tells_an_executor_that_is_away_from_a_lost_result(client: Client, master: Any, executor: Any):
    master.add_job("a", 2)
    master.add_row("a", 0, 1, values([4, "0" * 64]), executor="dead")
    master.add_row("a", 1, 2, values([4, "0" * 64]), executor="u", address=executor.address)
    master.end("a")
    master.executors = [
        ExecutorInfo(uid="dead", name="e0", address="127.0.0.1:1", state="gone"),
        ExecutorInfo(uid="u", name="e1", address=executor.address, state="alive"),
    ]

    away, lost = (result.error for result in client.job("a").results(details=True))

    assert "on executor e0, which is offline" in away
    assert "lost for good" in lost
    assert all("`tiflow job results a --rerun-lost`" in error for error in (away, lost))


def test_a_result_is_fetched_from_an_executor_with_a_new_address(client: Client, master: Any, executor: Any):
    master.add_job("a", 1)
    master.add_row("a", 0, 1, values(executor.keep(0, encode("v"))), executor="u", address="127.0.0.1:1")
    master.end("a")
    master.executors = [ExecutorInfo(uid="u", name="e0", address=executor.address, state="alive")]

    assert list(client.job("a").results()) == ["v"]
    assert "RerunLost" not in master.calls


def test_a_lost_result_that_cannot_be_computed_again_is_a_failure(client: Client, master: Any):
    master.add_job("a", 1)
    master.add_row("a", 0, 1, values([4, "0" * 64]), executor="dead")
    master.end("a")

    master.enter = _refuse_rerun

    (result,) = client.job("a").results(rerun_lost=True, details=True)

    assert not result.ok
    assert result.error.endswith("; the task cannot run again: too many losses")


def _refuse_rerun(request: Any, context: Any) -> None:
    if isinstance(request, RerunLost):
        context.set_trailing_metadata(trailing_metadata(ResourceExhausted()))
        context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many losses")


def test_the_iterator_of_results_can_be_closed_early(client: Client, master: Any):
    master.add_job("a", 5)
    master.add_row("a", 0, 1, values("a"))

    results = client.job("a").results(details=True)

    assert next(results).value == "a"
    results.close()


# ---- logs and masters


def test_logs_are_read_from_the_executor_that_has_them(client: Client, master: Any, executor: Any):
    master.add_job("a", 3)
    master.executors = [
        ExecutorInfo(uid="v", name="v", address="127.0.0.1:1", state="alive"),
        ExecutorInfo(uid="u", name="u", address=executor.address, state="alive"),
    ]
    executor.written[2] = [
        pb.LogChunk(stream="stdout", data=b"out\n", attempt=1),
        pb.LogChunk(stream="stderr", data=b"err\n", attempt=1),
    ]

    assert [chunk.data for chunk in client.job("a").logs(2)] == [b"out\n", b"err\n"]
    assert [chunk.data for chunk in client.job("a").logs(2, stream="stderr")] == [b"err\n"]
    master.tasks["a"] = [TaskInfo(index=1, state="waiting", attempt=1)]
    with pytest.raises(NotFound, match="task 1 of job a has no output: it has not started yet: it is waiting"):
        list(client.job("a").logs(1))
    with pytest.raises(NotFound, match="task 3 of job a not found; the job has 3 tasks, numbered from 0"):
        client.job("a").logs(3)


@pytest.mark.parametrize(
    ("state", "attempt", "executor", "requested", "reason"),
    [
        ("waiting", 1, "", 0, "it has not started yet: it is waiting (after a)"),
        ("placed", 1, "e1", 0, "it has not started yet: it is placed (after a)"),
        ("waiting", 3, "", 3, "it has had only 2 attempts, not 3"),
        ("waiting", 3, "", 0, "it wrote nothing, or it ran on an executor that is gone (e2)"),
        ("canceled", 0, "", 0, "it was canceled before it started"),
        ("succeeded", 1, "e2", 0, "it ran on executor e2, which is gone"),
        (
            "succeeded",
            1,
            "e1",
            0,
            "it wrote nothing, or its log was removed ([retention] in the settings of its executor)",
        ),
        ("failed", 2, "e1", 1, "it wrote nothing, or it ran on an executor that is gone (e2)"),
    ],
)
def test_an_error_explains_why_a_task_has_no_output(
    state: str, attempt: int, executor: str, requested: int, reason: str
):
    task = TaskInfo(0, state, attempt, executor, "", "after a")

    assert why_no_output(task, requested, ["e2"]).text.partition("; that was attempt")[0] == reason


def test_the_status_of_all_masters_is_returned(client: Client):
    leader, follower, silent = client.admin.raft_status()

    assert (leader.role, leader.snapshot_age_s, leader.peers[0].last_contact_ms) == ("leader", None, 20)
    assert (follower.snapshot_age_s, silent.reachable) == (90, False)


def test_importing_tiflow_does_not_load_grpc():
    code = "import sys, tiflow; assert 'grpc' not in sys.modules; tiflow.Client; assert 'grpc' not in sys.modules"

    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
    assert tiflow.Client is Client
    with pytest.raises(AttributeError):
        _ = tiflow.Frobnicate
