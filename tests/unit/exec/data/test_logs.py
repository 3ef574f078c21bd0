"""Logs have a maximum size, and can be read while they are written."""

import os
import struct
import time
from unittest.mock import Mock

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.task_logs import logs_in
from tiflow.exec.agent.actions import EndedAttempt
from tiflow.exec.data.index.job_index import JobIndex
from tiflow.exec.data.logs import BoundedLog, Content, LogReader
from tiflow.exec.data.task_logs import AttemptOutput, TaskLogs
from tiflow.exec.ends import TaskEnd
from tiflow.spec.causes import Cause

STEPS = st.lists(st.one_of(st.integers(1, 3_000), st.just("read")), max_size=30)


def text(start, length):
    return bytes((start + i) % 251 for i in range(length))


def kept(directory):
    return sum(os.path.getsize(f"{directory}/{name}") for name in os.listdir(directory))


@settings(max_examples=100, deadline=None)
@given(steps=STEPS, bytes_max=st.sampled_from([1_024, 2_000, 1 << 20]), tail=st.sampled_from([None, 100, 5_000]))
def test_a_reader_gets_the_kept_output_and_the_size_of_the_dropped_output(tmp_path_factory, steps, bytes_max, tail):
    directory = tmp_path_factory.mktemp("log")
    log, reader = BoundedLog(f"{directory}/0.1.out", bytes_max), LogReader(Content())
    written, at = 0, 0

    for step in [*steps, "read"]:
        if step != "read":
            log.write(text(written, step), 1)
            written += step
            continue
        reader.content = Content.of_files(f"{directory}/0.1.out")
        if tail is not None and at == 0:
            reader.begin_at_tail(tail)
            at = written - min(tail, kept(directory))
        while data := reader.read(700):
            if data.startswith(b"[tiflow: "):
                at += int(data.split()[1])
                assert written - at <= bytes_max
            else:
                assert data == text(at, len(data))
                at += len(data)
        assert at == written

    assert min(written, bytes_max // 2) <= kept(directory) <= bytes_max


def test_a_reader_that_is_too_slow_continues_with_the_oldest_kept_output(tmp_path):
    path = f"{tmp_path}/0.1.out"
    log = BoundedLog(path, 2_000)
    log.write(text(0, 900), 1)
    reader = LogReader(Content.of_files(path))
    assert reader.read(500) == text(0, 500)

    log.write(text(900, 5_000), 1)
    assert reader.read(500) == b""
    reader.content = Content.of_files(path)

    note, data = reader.read(500), b"".join(iter(lambda: reader.read(500), b""))
    assert note == b"[tiflow: %d bytes of older output are gone]\n" % (5_900 - 500 - len(data))
    assert text(0, 5_900).endswith(data)
    assert len(data) >= 1_000


def test_a_reader_can_begin_at_a_time(tmp_path):
    path, now_ms = f"{tmp_path}/0.1.out", time.time_ns() // 1_000_000
    log = BoundedLog(path, 1 << 20)
    log.write(text(0, 300), now_ms)
    with open(f"{path}.at", "wb") as file:  # time stamps as if it was written over the last ten minutes
        for minute in range(10):
            file.write(struct.pack("<QQ", now_ms - (10 - minute) * 60_000, 30 * minute))

    def since(ms):
        reader = LogReader(Content.of_files(path))
        reader.begin_at_time(now_ms - ms)
        return reader.read(1_000)

    assert since(3_600_000) == text(0, 300)
    assert since(5 * 60_000) == text(150, 150)
    assert since(60_000) == text(270, 30)
    os.utime(path, (time.time() - 50, time.time() - 50))
    assert since(20_000) == b""
    os.unlink(f"{path}.at")  # a short log has no time stamps
    assert since(60_000) == text(0, 300)


def test_time_stamps_are_written_rarely(tmp_path):
    log = BoundedLog(f"{tmp_path}/0.1.out", 1 << 20)
    for number in range(1, 20_001):
        log.write(b"x", 500 * number)

    stamps = os.path.getsize(f"{tmp_path}/0.1.out.at") / 16
    assert 1_000 < stamps < 5_000


def test_submitted_calls_that_succeed_push_out_only_each_other(tmp_path):
    job_index = JobIndex(str(tmp_path))
    job_index.changes.recover()
    calls = TaskLogs(str(tmp_path), job_index, 1 << 20, kept_bytes_max=10_000)
    task = Mock(job_uid=7, attempt=1, project="default")
    task.spec = Mock(is_attached=True, ulimits=Mock(output_bytes=0), work=Mock(reader=""))
    for index in range(6):
        output = AttemptOutput(calls, task, index)
        output.write("stdout", bytes(5_000 if index % 2 else 4_000))
        output.close()
        calls.end([EndedAttempt(task, 0.0, index, 1, TaskEnd(Cause.RAISED if index == 1 else Cause.SUCCEEDED, 0))])

    job_index.changes.close()
    assert sorted(logs_in(tmp_path, 7)) == ["1.1.out", "4.1.out", "5.1.out"]
    assert sorted(os.listdir(tmp_path / "logs/7")) == ["1.1.out", "5.1.out"]
    assert not calls.unended
