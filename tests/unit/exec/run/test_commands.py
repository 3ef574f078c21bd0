"""A real executor with a fake leader: commands, and the environment and limits of tasks."""

# ruff: noqa: ASYNC240  a test may block

import asyncio
import contextlib
import glob
import os
import resource
import sys
import time
from fnmatch import fnmatchcase
from pathlib import Path

import grpc
import grpc.aio
import pytest
from msgspec import msgpack

from tests.unit.exec.conftest import TASK_TIMEOUT_MS, TIMED_OUT, alive, descendants
from tests.unit.exec.fake_leader import assignment, command, eventually, kind_of, python
from tiflow.config.executor import PASS_ENV
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import ExecutorStub
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command, Ulimits

# Each test starts an executor. In the first tier, tests/api covers the main paths on a shared cluster.
pytestmark = pytest.mark.tier(2)

# ---- commands


async def test_a_command_gets_its_index_item_and_environment(start, leader):
    executor = await start(leader)

    script = 'echo "$1 $2 $TIFLOW_INDEX $TIFLOW_JOB_ID $MINE"; echo oops >&2; exit $TIFLOW_INDEX'
    leader.assign(
        command(1, "sh", "-c", script, "-", "{index}", "{item}", stop=2, job_id="j7",
                env={"MINE": "m{index}", "TIFLOW_INDEX": "9"}, items=msgpack.encode(["{index}", {"k": 1}])),
    )  # fmt: skip
    await leader.until(lambda: len(leader.ends()) == 2)

    assert kind_of(leader.ends()[1, 0]) == "succeeded"
    assert (leader.ends()[1, 1].error, leader.ends()[1, 1].exit_code) == ("exit code 1: oops", 1)
    assert executor.logs(1)["0.1.out"] == "0 {index} 0 j7 m0\n"
    assert executor.logs(1)["1.1.out"] == '1 {"k":1} 1 j7 m1\n'
    assert executor.logs(1)["1.1.err"] == "oops\n"


async def test_an_item_does_not_become_code_of_a_script(start, leader, tmp_path):
    executor = await start(leader)
    items = ["/a/ü-1.txt", f"$(touch {tmp_path}/ran)", "a b", ""]

    script = "item=5; index=7; echo {item} ${item} ${index}"
    leader.assign(command(1, "sh", "-c", script, stop=4, items=msgpack.encode(items)))
    await leader.until(lambda: len(leader.ends()) == 4)

    assert not (tmp_path / "ran").exists()
    assert executor.logs(1)["0.1.out"] == "/a/ü-1.txt 5 7\n"
    for index in (1, 2, 3):
        assert leader.ends()[1, index].final
        assert "would be split or run as code" in leader.ends()[1, index].error


async def test_a_stored_command_may_have_any_item_in_a_text_with_spaces(start, leader):
    executor = await start(leader)
    items = msgpack.encode(["Jane Doe"])

    leader.assign(command(1, "echo", "Dear {item}", items=items))
    leader.assign(command(2, "echo", "Dear {item}", items=items, guards_items=True))
    await leader.until(lambda: len(leader.ends()) == 2)

    assert executor.logs(1)["0.1.out"] == "Dear Jane Doe\n"
    assert "would be split or run as code" in leader.ends()[2, 0].error


async def test_the_error_of_a_command_says_why_it_did_not_run_or_was_killed(start, leader, tmp_path: Path):
    await start(leader)
    (tmp_path / "windows").write_bytes(b"#!/bin/sh\r\n")
    (tmp_path / "windows").chmod(0o755)

    leader.assign(
        command(1, "no-such-program"), command(2, "sh", "-c", "kill -TERM $$"),
        command(3, "sleep", "60", timeout_ms=200, grace_ms=60_000),
        assignment(4, Command(("windows",), str(tmp_path)), 0, 1, env={"PATH": ":/bin"}),
    )  # fmt: skip
    await leader.until(lambda: len(leader.ends()) == 4)

    assert {p: (e.error, e.final) for (p, _), e in leader.ends().items()} == {
        1: ("program 'no-such-program' not found on this executor", True),
        2: ("killed by SIGTERM", False),
        3: ("timed out after 0.2 s", False),
        4: ("program 'windows' has Windows line ends; save it with LF instead of CRLF", True),
    }
    assert leader.ends()[1, 0].cause == Cause.NOT_STARTED


async def test_an_item_that_makes_no_valid_command_fails_only_its_own_task(start, leader):
    await start(leader)
    bad = {
        msgpack.encode({(1, 2): 3}): "its item cannot be written as JSON",
        msgpack.encode(msgpack.Ext(5, b"x")): "its item cannot be written as JSON",
        b"\xa1\xff": "its item cannot be written as JSON",
        b"\x91" * 900 + b"\xa1\xff": "its item cannot be written as JSON",
        msgpack.encode("a\0b"): "program 'echo' could not be started: embedded null byte",
        msgpack.encode("x" * 200_000): "program 'echo' could not be started: Argument list too long",
        msgpack.encode("x" * 4_000_000): "the command must be at most 6291456 characters, got 8000000",
    }
    items = b"\x98" + b"".join(bad) + msgpack.encode("good")

    leader.assign(command(1, "echo", "{item}{item}", stop=8, items=items))
    await leader.until(lambda: len(leader.ends()) == 8)

    ends = [leader.ends()[1, index] for index in range(8)]
    assert [(kind_of(end), end.final) for end in ends] == [("failed", True)] * 7 + [("succeeded", False)]
    for end, error in zip(ends, bad.values(), strict=False):
        assert end.error.startswith(error)


async def test_an_invalid_assignment_fails_only_its_own_tasks(start, leader):
    await start(leader)
    unreadable = command(2, "true")
    unreadable.spec = b"\xc1"
    newer = command(1, "true")
    newer.spec = msgpack.encode(msgpack.decode(newer.spec) | {"of_tomorrow": 1})

    leader.send(deleted=pb.Deleted(results=[pb.FetchRequest(job_uid=1, index=9)]))
    leader.assign(
        newer,
        unreadable,
        command(3, "true", items=b"\xc1"),
        command(4, "true", items=b"\x91" * 100_000),
        command(5, "true", items=msgpack.encode(["a"]), stop=2),
        command(6, "true"),
    )
    await leader.until(lambda: len(leader.ends()) == 7)

    errors = {key: end.error for key, end in leader.ends().items() if kind_of(end) == "failed"}
    assert sorted(errors) == [(1, 0), (2, 0), (3, 0), (4, 0), (5, 0), (5, 1)]
    assert "unknown field `of_tomorrow`; upgrade the executor" in errors[1, 0]
    assert errors[2, 0].startswith("the executor cannot accept this assignment: MessagePack data is malformed")


async def test_the_stdout_of_a_command_can_be_its_result(start, leader):
    executor = await start(leader, **{"result-size-max": "500000B"})

    commands = {
        1: ("printf 'é\\n\\n'", "é\n\n"),
        2: ("printf '\\377'", b"\xff"),
        3: ("seq 10000; echo no >&2", "".join(f"{number}\n" for number in range(1, 10_001))),
        4: ("seq 100000", None),
        5: ("echo part; exit 3", None),
    }
    for uid, (script, _) in commands.items():
        leader.assign(assignment(uid, Command(("sh", "-c", script), result="stdout"), 0, 1))
    await leader.until(lambda: len(leader.ends()) == len(commands))

    ends = {uid: end for (uid, _), end in leader.ends().items()}
    results = {uid: msgpack.decode(end.results)[0] for uid, end in ends.items() if kind_of(end) == "succeeded"}
    results[3] = (executor.data_dir / "results/3/0.1").read_bytes()
    assert {uid: msgpack.decode(result) for uid, result in results.items()} == {
        uid: expected for uid, (_, expected) in commands.items() if expected is not None
    }
    assert (ends[4].error, ends[4].final) == (
        "stdout must be at most 500000 bytes (result-size-max), got 588895",
        True,
    )
    assert ends[5].error == "exit code 3"
    assert (executor.data_dir / "logs/3/0.1.out").stat().st_size == 48_894


async def test_files_that_match_outputs_are_kept_and_the_others_are_removed_and_listed(start, leader):
    executor = await start(leader)
    script = "mkdir -p a/b; echo 1 > a/b/c.csv; echo 2 > d.csv; ln -s /etc/passwd e.csv; echo 3 > f; exit {index}"

    leader.assign(
        command(1, "sh", "-c", script, stop=2, outputs=["a/**", "*.csv"]), command(2, "true", outputs=["*"])
    )
    await leader.until(lambda: len(leader.ends()) == 3)

    kept = {str(path.relative_to(executor.data_dir)) for path in executor.data_dir.glob("files/*/*/**/*.csv")}
    assert kept == {f"files/1/{index}.1/{name}" for index in (0, 1) for name in ("a/b/c.csv", "d.csv")}
    assert leader.ends()[1, 0].results == leader.ends()[2, 0].results != b"", "the masters know where files are"
    assert executor.logs(1)["0.1.err"] == (
        "tiflow: removed with the task's directory: e.csv, f (13 bytes); `outputs` keeps files\n"
    )
    await eventually(lambda: not any((executor.data_dir / "work").glob("*/c*")))


async def test_expensive_patterns_of_a_job_can_be_stopped_and_delay_no_other_job(start, leader, tmp_path):
    executor = await start(leader, slots=2, security={"insecure": True})
    deep = "a/" * 90
    patterns = ["**/*/" * 40 + f"x{number}" for number in range(100)]
    leader.assign(command(1, "sh", "-c", f"mkdir -p {deep}; cd {deep}; touch $(seq 1000)", outputs=patterns))
    await eventually(lambda: any(executor.data_dir.glob("work/*/files.0.1")))
    leader.revoke(1)

    (tmp_path / "loop").mkdir()
    for name in "ab":
        (tmp_path / "loop" / name).symlink_to(".")
    async with grpc.aio.insecure_channel(executor.address) as channel:
        read = ExecutorStub(channel).ReadItems
        endless = pb.ReadItemsRequest(glob=f"{tmp_path}/loop/{'*/' * 30}x")
        await asyncio.gather(*(read(endless, timeout=0.3) for _ in range(20)), return_exceptions=True)
        assert (await read(pb.ReadItemsRequest(glob=f"{tmp_path}/loop/*"), timeout=30)).items

    leader.assign(assignment(2, Command(("echo", "hi"), result="stdout"), 0, 1))
    await leader.until(lambda: len(leader.ends()) == 2)

    assert (kind_of(leader.ends()[1, 0]), leader.results(2)) == ("canceled", {0: "hi\n"})
    await eventually(lambda: len(descendants(executor.supervisor)) == 2)  # the clean worker processes


async def test_only_the_newest_output_of_a_command_is_kept(start, leader):
    executor = await start(leader, **{"log-size-max": "200000B"}, security={"insecure": True})

    leader.assign(
        command(1, "sh", "-c", "seq 100000; exit 0"),
        command(2, "seq", "100000", ulimits=Ulimits(output_bytes=100_000)),
    )
    await leader.until(lambda: len(leader.ends()) == 2)

    assert {kind_of(end) for end in leader.ends().values()} == {"succeeded"}
    whole = "".join(f"{number}\n" for number in range(1, 100_001)).encode()
    async with grpc.aio.insecure_channel(executor.address) as channel:
        for job_uid, bytes_max in ((1, 200_000), (2, 100_000)):
            request = pb.LogsRequest(job_uid=job_uid, index=0, stream="stdout")
            data = b"".join([chunk.data async for chunk in ExecutorStub(channel).Logs(request)])
            note, _, log = data.partition(b"\n")
            assert note == b"[tiflow: %d bytes of older output are gone]" % (len(whole) - len(log))
            assert whole.endswith(log)
            assert bytes_max / 2 <= len(log) <= bytes_max


async def test_processes_that_a_command_leaves_behind_are_killed(start, leader, tmp_path):
    await start(leader)

    leader.assign(command(1, "sh", "-c", f"setsid sleep 60 & echo $! > {tmp_path}/pid"))
    await leader.until(lambda: leader.ends())

    pid = int((tmp_path / "pid").read_text())
    await eventually(lambda: not alive(pid))


async def test_background_processes_get_the_grace_period_while_other_commands_end(start, leader, tmp_path):
    executor = await start(leader, slots=2)
    slow = f"until [ -e {tmp_path}/go ]; do sleep 0.01; done; cat"
    script = f"exec > >({slow}); echo all; echo $$ >{tmp_path}/new; mv {tmp_path}/new {tmp_path}/pid"
    leader.assign(assignment(1, Command(("bash", "-c", script), result="stdout"), 0, 1, grace_ms=600_000))
    await eventually(lambda: (tmp_path / "pid").exists() and not alive(int((tmp_path / "pid").read_text())))

    leader.assign(command(2, "sh", "-c", "sleep 600 &", grace_ms=50))
    leader.assign(command(3, "sh", "-c", "sleep 600 &", grace_ms=600_000))
    await leader.until(lambda: leader.started(3))
    leader.revoke(3)
    await leader.until(lambda: leader.ends(3))
    (tmp_path / "go").touch()
    await leader.until(lambda: len(leader.ends()) == 3)

    assert leader.results(1) == {0: "all\n"}
    assert [kind_of(leader.ends()[fence, 0]) for fence in (2, 3)] == ["succeeded", "canceled"]
    assert "background processes of this command were killed" in executor.logs(2)["0.1.err"]


async def test_the_program_in_a_stopped_script_gets_the_grace_period(start, leader, tmp_path):
    await start(leader)
    # The program saves only once the script has died, which would be too late if that ended the grace period.
    save = f"while kill -0 $PPID; do sleep 0.01; done; sleep 0.1; touch {tmp_path}/saved; exit"
    (tmp_path / "program").write_text(f"trap '{save}' TERM; touch {tmp_path}/up; while :; do sleep 0.01; done")
    leader.assign(command(1, "sh", "-c", f"sh {tmp_path}/program; echo done", grace_ms=600_000))
    await eventually((tmp_path / "up").exists)

    leader.revoke(1)
    await leader.until(lambda: leader.ends(1))

    assert (tmp_path / "saved").exists()


async def test_hidden_and_constantly_forking_processes_of_a_canceled_command_are_killed(start, leader, tmp_path):
    await start(leader, slots=2, limits={"cgroup": "off"})
    leader.assign(command(1, "sleep", "60"))  # a hidden process could belong to this command, too
    runaway = tmp_path / "runaway"  # each process starts the next one, and exits before it can be killed
    runaway.write_text('[ -e "$0.stop" ] || setsid sh "$0" & : >"$0.up"')
    hide = (
        f"env -i \"$(command -v setsid)\" sh -c 'exec sleep 60 <{runaway}' & sh {runaway} & sh {runaway} & sleep 60"
    )

    def hidden_processes() -> list[str]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if str(runaway) in (process / "cmdline").read_text() or (process / "fd/0").readlink() == runaway:
                    found.append(process.name)
        return found

    try:
        leader.assign(command(2, "sh", "-c", hide, grace_ms=100))
        await eventually(lambda: (tmp_path / "runaway.up").exists() and len(hidden_processes()) > 1)

        leader.revoke(2)
        await leader.until(lambda: leader.ends(2))

        assert not hidden_processes(), "they must be dead before the end of the command is reported"
        assert not leader.ends(1)
    finally:
        (tmp_path / "runaway.stop").touch()


async def test_revoked_tasks_are_canceled(start, leader, tasks):
    await start(leader, slots=2)
    leader.assign(command(1, "sh", "-c", "trap '' TERM; sleep 60", stop=3, grace_ms=300))
    leader.assign(python(2, "tasks:hang_at_5", 8, start=5, path=[tasks], grace_ms=100))
    await leader.until(lambda: leader.started(1, 0) and leader.started(1, 1))

    leader.revoke(1, 2)
    await leader.until(lambda: len(leader.ends()) == 6)

    assert {kind_of(e) for e in leader.ends().values()} == {"canceled"}


async def test_a_canceled_function_runs_its_finally_block_and_ends_at_once(start, leader, tasks, tmp_path):
    await start(leader)
    mark = tmp_path / "mark"
    items = msgpack.encode([str(mark)] * 3)
    leader.assign(python(2, "tasks:clean_up_at_5", 8, start=5, path=[tasks], grace_ms=60_000, items=items))
    await leader.until(lambda: leader.started(2, 5))
    await eventually(mark.exists)

    leader.revoke(2)
    await leader.until(lambda: len(leader.ends()) == 3)

    assert {kind_of(e) for e in leader.ends().values()} == {"canceled"}
    assert (tmp_path / "mark.clean").exists()
    await eventually(lambda: not any(alive(int(pid)) for pid in mark.read_text().split()))
    leader.assign(python(3, "tasks:same", path=[tasks]))
    await leader.until(lambda: leader.ends(3))


async def test_a_function_that_ignores_its_termination_is_killed_after_its_grace_period(
    start, leader, tasks, tmp_path
):
    await start(leader)
    mark = tmp_path / "mark"
    leader.assign(
        python(2, "tasks:ignore_termination", path=[tasks], grace_ms=300, items=msgpack.encode([str(mark)]))
    )
    await eventually(mark.exists)

    revoked = time.monotonic()
    leader.revoke(2)
    await leader.until(lambda: leader.ends())

    assert time.monotonic() - revoked > 0.25
    assert {kind_of(e) for e in leader.ends().values()} == {"canceled"}


async def test_a_function_that_times_out_runs_its_finally_block_and_the_rest_of_its_batch_runs(
    start, leader, tasks, tmp_path
):
    await start(leader)
    mark = tmp_path / "mark"
    items = msgpack.encode([str(mark)] * 100)
    leader.assign(
        python(2, "tasks:clean_up_at_5", 100, path=[tasks], timeout_ms=TASK_TIMEOUT_MS, grace_ms=60_000, items=items),
    )
    await leader.until(lambda: len(leader.ends()) == 100)

    assert leader.ends()[2, 5].error == TIMED_OUT
    assert (tmp_path / "mark.clean").exists()
    assert sum(e.stop - e.start for e in leader.events if kind_of(e) == "succeeded") == 99
    before, after = leader.results(2)[4], leader.results(2)[99]
    assert before != after  # the worker process was replaced


# ---- environment and limits of tasks


async def test_each_attempt_has_an_empty_working_directory_of_its_own(start, leader, tasks):
    executor = await start(leader, slots=2)

    leader.assign(python(1, "tasks:litter", 20, path=[tasks]))
    script = "ls -A; pwd; touch a; mkdir -p b/c"
    leader.assign(command(2, "sh", "-c", script, stop=4))
    await leader.until(lambda: len(leader.ends()) == 24)

    places = leader.results(1)
    assert [names for names, _ in places.values()] == [[]] * 20
    work = executor.data_dir / "work"
    assert {str(Path(place).parents[1]) for _, place in places.values()} == {str(work)}
    shown = [executor.logs(2)[f"{i}.1.out"].splitlines() for i in range(4)]
    assert all(len(lines) == 1 and Path(lines[0]).match(f"{work}/*/c*") for lines in shown), shown
    assert len({lines[0] for lines in shown}) == 4
    await eventually(
        lambda: not [at for at, *inside in os.walk(work) if work in Path(at).parents[1:] and any(inside)]
    )
    await eventually(lambda: not glob.glob(f"{work}/*/c*"))  # Path.glob fails if a sandbox is removed meanwhile


async def test_tasks_have_only_the_environment_that_the_settings_name(start, leader, tasks, monkeypatch):
    monkeypatch.setenv("SECRET", "s")
    monkeypatch.setenv("MINE_A", "a")
    monkeypatch.setenv("TZ", "UTC")
    await start(leader, **{"pass-env": ["MINE_*"], "env": {"GIVEN": "g"}})

    leader.assign(python(1, "tasks:set_variable", path=[tasks]))
    leader.assign(python(2, "tasks:environment", path=[tasks]))
    leader.assign(command(3, "sh", "-c", 'test "$SECRET$MINE_A$GIVEN$OWN$TZ" = agoUTC', env={"OWN": "o"}))
    await leader.until(lambda: len(leader.ends()) == 3)

    variables = leader.results(2)[0]
    added = {name: variables[name] for name in variables if not any(fnmatchcase(name, one) for one in PASS_ENV)}
    assert added == {"MINE_A": "a", "GIVEN": "g", "CUDA_VISIBLE_DEVICES": ""}
    assert kind_of(leader.ends()[3, 0]) == "succeeded"


async def test_an_attempt_cannot_exceed_its_limits_of_memory_and_open_files(start, leader, tasks):
    await start(leader)
    limits = Ulimits(memory_bytes=256 << 20, open_files=40, nice=7)
    nice = min(os.nice(0) + 7, 19)  # the tests themselves may run under `nice`

    leader.assign(python(1, "tasks:allocate", 2, path=[tasks], items=msgpack.encode([64, 512]), ulimits=limits))
    leader.assign(python(2, "tasks:allocate", path=[tasks], items=msgpack.encode([512])))  # the same worker
    leader.assign(python(3, "tasks:open_many", path=[tasks], items=msgpack.encode([100]), ulimits=limits))
    leader.assign(python(4, "tasks:open_many", path=[tasks], items=msgpack.encode([100])))
    leader.assign(command(5, "sh", "-c", f"test $(ulimit -n) = 40 && test $(nice) = {nice}", ulimits=limits))
    leader.assign(python(6, "os:nice", path=[tasks], items=msgpack.encode([0]), ulimits=limits))
    await leader.until(lambda: len(leader.ends()) == 7)

    ends = {key: (kind_of(end), end.error.partition(":")[0]) for key, end in leader.ends().items()}
    assert ends == {
        (1, 0): ("succeeded", ""), (1, 1): ("failed", "MemoryError"), (2, 0): ("succeeded", ""),
        (3, 0): ("failed", "OSError"), (4, 0): ("succeeded", ""), (5, 0): ("succeeded", ""),
        (6, 0): ("succeeded", ""),
    }  # fmt: skip
    assert leader.results(6) == {0: nice}


async def test_a_segfault_is_reported_and_fails_only_its_attempt(start, leader, tasks):
    executor = await start(leader)

    leader.assign(python(1, "tasks:segfault_at_1", 3, path=[tasks]), command(2, "sh", "-c", "kill -SEGV $$"))
    await leader.until(lambda: len(leader.ends()) == 4)

    assert {key: end.error for key, end in leader.ends().items() if kind_of(end) == "failed"} == {
        (1, 1): "worker was killed by SIGSEGV",
        (2, 0): "killed by SIGSEGV",
    }
    assert "Fatal Python error: Segmentation fault" in executor.logs(1)["1.1.err"]


async def test_cpu_time_and_memory_of_an_attempt_are_reported(start, leader, tasks):
    await start(leader)

    leader.assign(python(1, "tasks:burn", path=[tasks], items=msgpack.encode([100])))
    leader.assign(
        command(2, sys.executable, "-c", "x = bytearray(100 << 20); x[::4096] = x[::4096]; sum(range(10**6))")
    )
    leader.assign(python(3, "tasks:same", path=[tasks], job_uid=1))
    await leader.until(lambda: len(leader.ends()) == 3)

    ends = leader.ends()
    for fence in (1, 2):
        assert 5_000 < ends[fence, 0].cpu_us < 10_000_000
        assert 100 << 20 < ends[fence, 0].memory_bytes < 300 << 20
    assert ends[3, 0].memory_bytes < 100 << 20, "the peak memory is that of the attempt, not of its worker process"


# ---- open files


@pytest.mark.parametrize("kind", ["python", "command"])
async def test_an_executor_raises_its_own_limit_of_open_files_and_not_that_of_its_tasks(
    start, leader, tasks, tmp_path, kind
):
    go = str(tmp_path / "go")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    preamble = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (128, {hard}))\n"
    executor = await start(leader, slots=60, preamble=preamble)
    if kind == "command":
        wait = 'ulimit -Sn; ulimit -Sn >&2; while ! [ -e "$0" ]; do sleep 0.2; done'
        leader.assign(command(1, "sh", "-c", wait, go, stop=60))
    else:
        leader.assign(python(1, "tasks:print_files_and_wait", 60, path=[tasks], items=msgpack.encode([go] * 60)))
    await leader.until(lambda: all(leader.started(1, index) for index in range(60)), 30.0)
    Path(go).touch()
    await leader.until(lambda: len(leader.ends(1)) == 60, 30.0)

    assert {kind_of(end) for end in leader.ends(1).values()} == {"succeeded"}
    logs = list(executor.logs(1).values())
    assert logs == ["128\n"] * 120
