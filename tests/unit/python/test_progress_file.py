"""The file through which tasks report their progress."""

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tiflow.python import progress


def test_concurrent_calls_have_their_own_records_which_are_used_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    path = tmp_path / "progress"
    monkeypatch.setenv(progress.FILE_VARIABLE, str(path))
    writer = progress.Writer()
    with ExitStack() as long_call:
        writer.write((1, 0), 1, 2, "é" * 500, long_call)
        for index in range(100):
            with ExitStack() as short_call:
                writer.write((2, index), index, None, "", short_call)
    os.close(writer._fd)
    data = path.read_bytes()

    found = [(one.fence, one.task_index, one.total, one.message.decode()) for one in progress.parse(data)]

    assert found == [(1, 0, 2, "é" * 100), (2, 99, None, "")]
    half_written = data[:20] + b"\xff" + data[21:]
    assert [one.task_index for one in progress.parse(half_written)] == [99]


@pytest.mark.parametrize("arguments", [("half",), (-1,), (1, float("nan")), (1, "of 2"), (1, 2, b""), (10**400,)])
def test_wrong_arguments_are_refused_outside_the_cluster_too(arguments: Any):
    tiflow.current().report(1, 2, "has no effect")
    with pytest.raises((TypeError, ValueError), match=r"^(done|total|message) = "):
        tiflow.current().report(*arguments)
