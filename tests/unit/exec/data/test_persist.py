"""Results and output files on their way from the sandbox of a worker process to the data directory."""

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from tests.unit.exec.conftest import context_in
from tests.unit.exec.fake_leader import eventually, kind_of
from tiflow.exec.agent.actions import Assignment, Run
from tiflow.exec.agent.core import Agent
from tiflow.exec.data import layout, output_files, persist
from tiflow.exec.data.results import ResultWriter
from tiflow.exec.ends import End
from tiflow.exec.reports import salvage
from tiflow.exec.run.python import PythonDriver
from tiflow.exec.supervisor import helpers
from tiflow.exec.supervisor.protocol import Exited
from tiflow.exec.worker.protocol.memory import SharedMemory, create_file
from tiflow.spec.causes import Cause
from tiflow.spec.model import Python, TaskSpec

LARGE = bytes(100_000)
#: tasks 3 and 4 of job 7, with fence 5
RUN = Run(0, 1, Assignment(5, "j", 7, TaskSpec(Python("a:b"), 5, outputs=("*",)), 3, 5, 1), 3, 5, ())
FIRST = persist.task_of(RUN, 3)


def finish(sandbox: str, index: int) -> End:
    """Leave a file and a large result in a sandbox, as a worker process does."""
    os.makedirs(files := layout.new_files(sandbox, index, 1))
    Path(files, "out").write_text(str(index))
    return End(ResultWriter(sandbox, 1 << 20).write(7, index, 1, LARGE), 1)


def write(memory_fd: int, ends: list[End], *, fence: int = 5, start: int = 3, is_done: bool = False) -> None:
    with closing(SharedMemory(memory_fd)) as memory:
        memory.assign(RUN.number, fence, start)
        for index, end in enumerate(ends, start):
            memory.claim_task(RUN.number, index)
            memory.publish_end(end)
        if is_done:
            memory.finish_message()


def is_kept(data_dir: Path, index: int) -> bool:
    result, file = data_dir / f"results/7/{index}.1", data_dir / f"files/7/{index}.1/out"
    return result.read_bytes() == LARGE and file.read_text() == str(index)


@pytest.fixture
def sandbox(tmp_path: Path) -> str:
    (path := tmp_path / "work/1").mkdir(parents=True)
    Path(layout.batch_path(str(path))).write_bytes(salvage.record(RUN) + b"the rest of a longer record\n")
    return str(path)


@pytest.fixture
def memory() -> Iterator[int]:
    fd = create_file()
    yield fd
    os.close(fd)


def test_files_are_offered_only_when_the_agent_owns_them_all(tmp_path: Path, sandbox: str, monkeypatch):
    monkeypatch.setattr(persist.task_user, "is_set_up", lambda: True)
    finish(sandbox, 3)

    with patch.object(persist, "ENTRIES_MAX", 0), pytest.raises(OSError, match="too many files"):
        persist.store_files(sandbox, FIRST, print)
    assert not list(output_files.kept(str(tmp_path), 7))
    assert not os.path.exists(layout.files_path(str(tmp_path), *FIRST))

    persist.store_files(sandbox, FIRST, print)  # as after the death of the agent
    assert [file["name"] for file in output_files.kept(str(tmp_path), 7)] == ["out"]


def test_salvage_continues_where_the_agent_has_died(tmp_path: Path, sandbox: str, memory: int):
    ends = [finish(sandbox, 3), finish(sandbox, 4)]
    write(memory, ends, fence=5, start=3)
    persist.store_ends(sandbox, FIRST, ends[:1], print, has_outputs=True)
    persist.store_files(sandbox, FIRST._replace(number=4), print)

    reports = salvage.reports(memory, sandbox)

    assert [(one.fence, one.start, kind_of(one)) for one in reports] == [(5, 3, "succeeded"), (5, 4, "succeeded")]
    assert is_kept(tmp_path, 3)
    assert is_kept(tmp_path, 4)


@pytest.mark.parametrize(("is_replayed", "size"), [(False, 16 << 10), (True, 4 << 10)])
def test_a_medium_result_stays_in_the_log_unless_a_workflow_collects_it(sandbox: str, is_replayed: bool, size: int):
    writer = ResultWriter(sandbox, 1 << 20).for_task(TaskSpec(Python("a:b"), is_replayed=is_replayed))

    assert writer.write(7, 0, 1, bytes(size), is_durable=True) == bytes(size)
    assert writer.write(7, 0, 1, bytes(size + 1), is_durable=True).size_bytes == size + 1


@pytest.mark.parametrize(("size", "kinds"), [(16_384, ["succeeded"]), (16_385, [])])
def test_salvage_reports_a_single_task_only_if_its_result_is_durable(
    sandbox: str, memory: int, size: int, kinds: list
):
    run = Run(0, 1, Assignment(5, "j", 7, TaskSpec(Python("a:b")), 0, 1, 1), 0, 1, ())
    Path(layout.batch_path(sandbox)).write_bytes(salvage.record(run))
    result = ResultWriter(sandbox, 1 << 20).write(7, 0, 1, bytes(size), is_durable=True)
    write(memory, [End(result, 1)], fence=5, start=0)

    assert [kind_of(report) for report in salvage.reports(memory, sandbox)] == kinds


def test_salvage_gives_each_prefetched_call_its_own_outcome(sandbox: str, memory: int):
    spec = TaskSpec(Python("a:b"))
    first, *prefetched = (Run(0, n, Assignment(n, "j", n, spec, 0, 1, 1), 0, 1, ()) for n in (5, 6, 7))
    Path(layout.batch_path(sandbox)).write_bytes(salvage.record(replace(first, prefetched=tuple(prefetched))))
    write(memory, [End(b"a", 1), End(None, 1, "error")], fence=5, start=0)

    assert [(one.fence, kind_of(one)) for one in salvage.reports(memory, sandbox)] == [
        (5, "succeeded"),
        (6, "failed"),
    ]


@pytest.mark.parametrize(("fence", "start", "count"), [(6, 3, 1), (5, 0, 1), (5, 3, 3)])
def test_a_task_cannot_report_for_tasks_outside_of_its_batch(
    tmp_path: Path, sandbox: str, memory: int, fence: int, start: int, count: int
):
    ends = [finish(sandbox, index) for index in range(start, start + count)]
    write(memory, ends, fence=fence, start=start)

    assert salvage.reports(memory, sandbox) == []
    assert os.listdir(tmp_path) == ["work"]


@pytest.mark.parametrize("name", ["result.3.1", "files.3.1"])
def test_a_task_whose_result_or_files_are_gone_has_failed(tmp_path: Path, sandbox: str, name: str):
    ends = [finish(sandbox, 3), finish(sandbox, 4)]
    os.rename(f"{sandbox}/{name}", f"{sandbox}/elsewhere")

    lost, other = persist.store_ends(sandbox, FIRST, ends, print, has_outputs=True)

    assert (lost.result, lost.final, other) == (None, False, ends[1])
    assert lost.error.startswith("the executor cannot")
    assert is_kept(tmp_path, 4)


def test_links_in_place_of_a_result_or_of_files_are_not_followed(tmp_path: Path, sandbox: str):
    end = finish(sandbox, 4)
    (tmp_path / "key").write_text("secret")
    os.symlink(tmp_path / "key", layout.new_result(sandbox, 3, 1))
    os.symlink(tmp_path, layout.new_files(sandbox, 3, 1))
    tallied: list[int] = []

    persist.store_ends(sandbox, FIRST, [end], tallied.append, has_outputs=True)

    assert sum(tallied) < len(LARGE)
    assert list(output_files.kept(str(tmp_path), 7)) == []
    for path, name in (("results/7", "3.1"), ("files/7/3.1", "key")):
        with pytest.raises(FileNotFoundError):
            output_files.open_kept(str(tmp_path / path), name)


async def test_a_worker_dies_while_the_files_of_its_task_are_moved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    may_sync = threading.Event()
    monkeypatch.setattr(persist, "sync_directory", lambda path: may_sync.wait(30))
    agent, supervisor, memories = Mock(Agent, slots=Mock(count=0)), Mock(), []
    agent.tasks_ended.return_value = agent.worker_died.return_value = []
    supervisor.start_worker.side_effect = lambda request, fds, *_: memories.append(os.dup(fds[1]))
    supervisor.run_helper.side_effect = lambda sandbox, call: asyncio.to_thread(helpers._call, call)
    driver = PythonDriver(context_in(tmp_path, agent=agent, supervisor=supervisor), lambda actions: None)
    driver.start(RUN)
    process = driver.busy[0]
    os.mkdir(process.sandbox.work_dir)
    end = finish(process.sandbox.path, 3)
    write(memories[0], [end])
    os.close(memories[0])

    driver.child_ended(Exited(process.token, 9), "")
    await eventually((tmp_path / "files/7/3.1").exists)
    assert not agent.method_calls, "nothing is reported before the files are on the disk"
    may_sync.set()
    await eventually(lambda: agent.worker_died.called)

    assert [call[0] for call in agent.method_calls] == ["tasks_ended", "worker_died"]
    assert agent.tasks_ended.call_args.args[2].results == [end.result]
    assert is_kept(tmp_path, 3)


async def test_the_last_task_of_a_batch_is_reported_only_when_its_process_can_take_the_retry(tmp_path: Path):
    agent, supervisor, memories = Mock(Agent, slots=Mock(count=0)), Mock(), []
    agent.tasks_ended.return_value = agent.batch_ended.return_value = []
    supervisor.start_worker.side_effect = lambda request, fds, *_: memories.append(os.dup(fds[1]))
    driver = PythonDriver(context_in(tmp_path, agent=agent, supervisor=supervisor), lambda actions: None)
    spec = replace(RUN.assignment.spec, outputs=())
    driver.start(replace(RUN, assignment=replace(RUN.assignment, spec=spec), stop=4))
    ends = [End(None, 1, "boom")]

    write(memories[0], ends)
    driver.poll(RUN.slot)
    assert not agent.method_calls

    write(memories[0], ends, is_done=True)
    driver.poll(RUN.slot)
    assert [call[0] for call in agent.method_calls] == ["tasks_ended", "batch_ended"]
    assert agent.tasks_ended.call_args.args[2].cause is Cause.CRASHED
    os.close(memories[0])
    driver.forget_all()
