"""What it costs to print the results of a large map with their items."""

import io
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec import Raw, msgpack

from tiflow.cli.job.results import write_results
from tiflow.client.jobs.results import Result, Results
from tiflow.errors import MASK
from tiflow.python import previews
from tiflow.rpc.pending import Pending


class Pipe(io.BytesIO):
    def __init__(self) -> None:
        super().__init__()
        self.flushed_lines: list[int] = []

    def flush(self) -> None:
        self.flushed_lines.append(self.getvalue().count(b"\n"))


def test_lines_are_flushed_before_each_wait_and_not_one_by_one(monkeypatch: pytest.MonkeyPatch):
    def arrivals() -> Iterator[Result | Pending]:
        for index in range(300):
            if index in (1, 200):
                yield Pending()
            yield Result(index, index, "", 1, "succeeded")

    pipe = Pipe()
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(buffer=pipe))

    write_results(pipe, Results(arrivals()))

    assert pipe.flushed_lines == [1, 200, 300]


def test_only_an_item_that_may_hold_a_secret_is_searched():
    def shown(name: str, item: object) -> object:
        return previews.whole_item([name], Raw(msgpack.encode(item)), str)

    with patch.object(previews, "_WholeWriter", wraps=previews._WholeWriter) as writer:
        assert [shown("order", item) for item in (7, "logs/a.gz")] == [7, "logs/a.gz"]
        assert writer.call_count == 0

    assert [shown("password", item) for item in (1234, "hunter2")] == [MASK, MASK]
    assert shown("url", "ftp://ada:pw@host/") == f"ftp://{MASK}@host/"
