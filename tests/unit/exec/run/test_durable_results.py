"""A real executor with a fake leader: the result of a single task waits for room."""

# ruff: noqa: ASYNC221  a test may block

import errno
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import msgpack

from tests.unit.exec.conftest import TASK_TIMEOUT_MS
from tests.unit.exec.fake_leader import assignment, command, eventually, kind_of, python
from tiflow.exec.data.persist import AttemptKey
from tiflow.exec.data.results import is_out_of_room
from tiflow.exec.run.commands import StdoutResult
from tiflow.spec.model import Command


@pytest.mark.tier(2)
@pytest.mark.parametrize("full", ["store", "results"])
async def test_a_durable_result_waits_for_room_beyond_the_time_limit(
    start, leader, tasks, tmp_path, small_disk, full
):
    """The task writes to `store`, and then the agent creates directories in `results`."""
    (data_dir := tmp_path / "e").mkdir()
    (data_dir / full).symlink_to(small_disk)
    subprocess.run(["mount", "-o", "remount,nr_inodes=1", small_disk], check=True)
    store = small_disk if full == "store" else tmp_path / "store"
    settings = {"results": {"store": f"file://{store}"}}
    executor = await start(leader, slots=4, data_dir=data_dir, **settings)
    single = {"count": 1, "timeout_ms": 4 * TASK_TIMEOUT_MS}

    leader.assign(python(1, "tasks:big", path=[tasks], items=msgpack.encode([20_000]), **single))
    leader.assign(assignment(2, Command(("head", "-c", "20000", "/dev/zero"), result="stdout"), 0, 1, **single))
    await eventually(lambda: leader.ends() or sum(map(waits, executor.logs().values())) == 2)
    leader.assign(command(4, "sleep", "60", **single))
    await leader.until(lambda: leader.ends())
    assert {key: end.error for key, end in leader.ends().items()} == {
        (4, 0): f"timed out after {single['timeout_ms'] / 1_000:g} s"
    }

    subprocess.run(["mount", "-o", "remount,nr_inodes=100", small_disk], check=True)
    await leader.until(lambda: len(leader.ends()) == 3)
    assert [kind_of(leader.ends()[fence, 0]) for fence in (1, 2)] == ["succeeded"] * 2


def waits(log: str) -> bool:
    return "waiting for room" in log


def test_a_command_does_not_wait_for_room_if_a_part_of_its_stdout_is_lost(tmp_path: Path):
    stdout = StdoutResult(100, str(tmp_path))
    stdout._file.write = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    stdout.write(b"lost")

    with pytest.raises(OSError, match="No space") as raised:
        stdout.store(Mock(), AttemptKey(1, 0, 1), print, 0, is_durable=True)

    stdout.close()
    assert not is_out_of_room(raised.value)
