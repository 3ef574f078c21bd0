"""What a row is, and what it can use. A trial runs one row at one size."""

import io
import json
import random
import string
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import tiflow
from bench.breadth.meter import Cost, Meter
from tests.support.rest import Http
from tiflow.cli.main import main


@dataclass(frozen=True)
class Row:
    name: str
    usual: int
    unit: str
    run: Callable[["Trial"], None]
    alone: bool  #: whether it needs its own cluster, because its cost depends on what other rows leave behind


ROWS: dict[str, Row] = {}


def row(usual: int, unit: str, *, alone: bool = False) -> Callable[[Callable[["Trial"], None]], None]:
    """Add a row, which is named after its module and its function. `usual` is the usual number of `unit`."""

    def add(run: Callable[[Trial], None]) -> None:
        name = f"{run.__module__.rpartition('.')[2]}/{run.__name__}"
        ROWS[name] = Row(name, usual, unit, run, alone)

    return add


@dataclass(frozen=True)
class Site:
    """Where a client finds the cluster."""

    directory: Path
    environment: dict[str, str]
    http: Http
    master_pid: int
    executor_pid: int


class Trial:
    def __init__(self, site: Site, client: tiflow.Client, size: int, seed: str, *, warms_up: bool) -> None:
        self.client, self.http, self.size = client, site.http, size
        self.random = random.Random(seed)
        self.name = f"t{uuid4().hex[:12]}"  #: separates this trial's jobs, schedules and apps from all others
        self.labels = {"trial": self.name}
        self.label = f"trial={self.name}"
        self.directory = site.directory / self.name
        self.directory.mkdir()
        #: `size` different strings of letters
        self.words = [self.text(self.random.randint(4, 24)) + _letters(number) for number in range(size)]
        self.cost: Cost = {}
        self._warms_up = warms_up
        self._meter = Meter(site.master_pid, site.executor_pid)

    def timed(self) -> AbstractContextManager[None]:
        """Measure the block. A row prepares its input before the block, and checks its result afterwards."""
        return nullcontext() if self._warms_up else self._meter.measuring(self.cost)

    def text(self, length: int) -> str:
        return "".join(self.random.choices(string.ascii_lowercase, k=length))

    def function(self, name: str, **options: Any) -> Any:
        """Return a deployed function of `app/features.py`, whose jobs have this trial's label."""
        return self.client.function(f"breadth/{name}").options(labels=self.labels, **options)

    def ended(self, name: str, *args: Any) -> tiflow.Job[Any]:
        job = self.function(name).start(*args)
        assert job.wait().state == "succeeded", job.info().error
        return job

    def ended_map(self, name: str = "echo", **kwargs: Any) -> tiflow.Job[Any]:
        job = self.function(name, **({"max_failures": self.size + 1} if name == "fail" else {})).start_map(
            self.words, **kwargs
        )
        job.wait()
        return job

    def ended_jobs(self, name: str = "echo") -> list[tiflow.Job[Any]]:
        jobs = self.function(name).start_many(self.words)
        tiflow.wait(jobs)
        return jobs

    def waiting_jobs(self) -> list[tiflow.Job[Any]]:
        return self.function("echo", delay="1d").start_many(self.words)

    def cli(self, *args: object, input: str = "", code: int = 0) -> Path:
        """Run a command, and return the file with its output.

        The command runs in this process, because the cost of starting Python would hide how the rest grows.
        """
        output, errors = self.directory / "stdout", self.directory / "stderr"
        stdin = io.TextIOWrapper(io.BytesIO(input.encode()))
        with (
            output.open("w") as out,
            errors.open("w") as err,
            patch.multiple(sys, stdin=stdin, stdout=out, stderr=err),
        ):
            found = main([str(one) for one in args])
        assert found == code, f"exit code {found}: {errors.read_text()[-500:]}"
        return output


def json_lines(output: Path | bytes) -> list[Any]:
    data = output if isinstance(output, bytes) else output.read_bytes()
    return [json.loads(line) for line in data.splitlines()]


def _letters(number: int) -> str:
    return f"{number:07}".translate(str.maketrans(string.digits, "ABCDEFGHIJ"))
