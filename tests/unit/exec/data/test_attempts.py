"""The record of attempts on an executor."""

from pathlib import Path

import pytest

from tiflow.exec.agent.actions import Assignment, EndedAttempt
from tiflow.exec.data.attempts import AttemptStore
from tiflow.exec.data.task_logs import last_line
from tiflow.exec.ends import TaskEnd
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command, TaskSpec

ASSIGNMENT = Assignment(1, "j", 7, TaskSpec(work=Command(("false",)), count=1), 0, 1, 1)


async def test_a_damaged_file_is_replaced_and_keeps_the_newest_attempts_within_its_limit(tmp_path: Path):
    async def kept(cluster_id: str) -> list[int]:
        request = pb.AttemptsRequest(cluster_id=cluster_id, job_uid=7, to_ms=1 << 53, limit=5_000)
        return sorted(one.index for one in await store.read(request))

    (path := tmp_path / "attempts.db").write_bytes(b"damaged" * 1_000)
    store = AttemptStore(str(path), bytes_max=1 << 20)
    for _ in range(2):
        store.add(
            "c",
            [
                EndedAttempt(ASSIGNMENT, 0, at, 1, TaskEnd(Cause.RAISED, 5, error="x" * 999, exit_code=1))
                for at in range(5_000)
            ],
            1,
        )
        await store.flush()

    assert path.stat().st_size <= 1 << 20
    assert (await kept("c"))[-1_500:] == list(range(3_500, 5_000))
    assert await kept("another cluster") == []
    await store.forget("another cluster", [7])
    assert await kept("c")
    await store.forget("c", [7])
    assert await kept("c") == []
    await store.close()


@pytest.mark.parametrize("damage", ["schema", "encoding", "free pages"])
async def test_recording_continues_after_damage_that_sqlite_does_not_call_so(tmp_path: Path, damage: str):
    async def record(count: int) -> None:
        store.add(
            "c",
            [
                EndedAttempt(ASSIGNMENT, 0, at, 1, TaskEnd(Cause.RAISED, 5, error="x" * 300, exit_code=1))
                for at in range(count)
            ],
            1,
        )
        await store.flush()

    store = AttemptStore(str(path := tmp_path / "attempts.db"), bytes_max=1 << 17)
    await record(1_000)
    await store.forget("c", [7])
    await store.close()
    data = path.read_bytes()
    damaged = {
        "schema": data.replace(b"tasks, attempt", b"tasks_ attempt"),
        "encoding": data.replace(b"CREATE TABLE", b"CREATE \xffABLE"),
        "free pages": data[:32] + bytes(8) + data[40:],
    }
    path.write_bytes(damaged[damage])
    await record(1)
    await record(1)

    assert await store.read(pb.AttemptsRequest(cluster_id="c", job_uid=7, to_ms=1 << 53, limit=9))
    await store.close()


def test_the_last_line_is_short_and_printable():
    assert last_line(b"10 %\r\x1b[31mno \xc3\xa4\x00\xff\x1b[0m\r\n \n") == "no ä \ufffd"
    assert last_line(b"x" * 100_000) == "x" * 199 + "…"
