"""Large, deep, slow and secret input of the REST API."""

import asyncio
import json
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec import msgpack

from tiflow.base.counting import has_too_many_values, is_too_deep
from tiflow.errors import MASK, InvalidArgument
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.job_file import parse_job
from tiflow.spec.model import Command, JobSpec, TaskSpec
from tiflow.spec.validate import check_job
from tiflow.views.records import JobInfo, JobPage
from tiflow.web.engine import EngineJob, job_view, spec_of
from tiflow.web.guard import SiteGuard
from tiflow.web.handlers import bulk, jobs, results
from tiflow.web.handlers.downloads import read_executor
from tiflow.web.handlers.jobs import DryRun
from tiflow.web.route import RouteRequest


def call_of(query: Any, body: Any = None, **methods: Any) -> RouteRequest:
    return RouteRequest(SimpleNamespace(**methods), "", "", {"id": "j"}, query, body, {})


@pytest.mark.parametrize(("table", "key", "lines"), [(0, 2_000, 1), (500, 1, 2_000)])
def test_toml_that_needs_quadratic_memory_is_not_parsed(table: int, key: int, lines: int):
    config = f"[{'t.' * table}t]\n" + "".join(f"{'k.' * key}k{at} = 1\n" for at in range(lines))
    with pytest.raises(InvalidArgument, match="dots"):
        spec_of(EngineJob(type="FakeJob", config=config.encode()))


def test_commas_count_only_outside_of_strings():
    assert not has_too_many_values(json.dumps(['a",b,[c],{d}\\'] * 190_000).encode())
    for first in ('"', "\\", '\\"'):
        assert has_too_many_values(json.dumps([first, *[0] * 210_000]).encode())


def test_brackets_count_only_outside_of_strings():
    assert not is_too_deep(json.dumps(['"[{\\' * 200, [[]] * 200]).encode())
    assert not is_too_deep(b'[{"a":' * 50 + b"1" + b"}]" * 50)
    hiding = {str(number): "]]]" for number in range(190_000)}
    assert is_too_deep(json.dumps([hiding, json.loads("[" * 100 + "]" * 100)]).encode())


@pytest.mark.parametrize(
    "keys",
    [
        {"selectors": ["a~x" + " " * 900_000 + "y"]},
        {"items-glob": "/{" + "," * 900_000},
        {"argv": ["sh", "-" + "c" * 900_000 + "!", "{item}"], "items": [1]},
    ],
    ids=["selector", "glob", "shell option"],
)
def test_no_pattern_needs_quadratic_time(keys: dict[str, Any]):
    """A regular expression holds the GIL, even in a thread. Each of these values once took hours."""
    code = "import json, sys; from tests.unit.web.test_input_limits import parse; parse(json.load(sys.stdin))"
    subprocess.run([sys.executable, "-c", code], input=json.dumps(keys), text=True, check=True, timeout=120)


def parse(keys: dict[str, Any]) -> None:
    with suppress(InvalidArgument):
        check_job(parse_job({"argv": ["true"]} | keys, "body", None, "id"))


@pytest.mark.parametrize(
    ("text", "secret"),
    [
        ("mysql://{}@db:3306/x", "root:a/b@c:d"),
        ("root:{}@tcp(db:3306)/x", "a/b"),
        ("s3://bucket/x?secret-access-key={}", "a/b+c"),
        ("host=db Password={} port=1", "'a b'"),
        ("http://db:80/x me@example.org image:1@sha256:0", ""),
    ],
)
def test_secrets_within_strings_are_masked(text: str, secret: str):
    spec = JobSpec("j", TaskSpec(Command(("echo", text.format(secret)))))
    shown = job_view(JobInfo("j", 1, "waiting", spec=spec)).spec
    assert shown["tasks"]["work"]["argv"] == ["echo", text.format(MASK)]


async def test_a_slow_bulk_action_tells_what_it_has_done(monkeypatch: pytest.MonkeyPatch):
    timeout = asyncio.timeout(None)

    async def ask(request: Any, by: str) -> Any:
        if request.id == "slow":
            timeout.reschedule(0)  # it expires now
            await asyncio.Future()
        return SimpleNamespace(state="succeeded" if request.id == "ended" else "canceled")

    monkeypatch.setattr(bulk, "AT_ONCE", 1)
    monkeypatch.setattr(asyncio, "timeout_at", lambda _: timeout)
    body = bulk.Bulk(action="cancel", ids=("done", "ended", "slow", "left"))

    errors = (await bulk.change_jobs(call_of(DryRun(), body, ask=ask))).errors

    assert "had already succeeded" in errors.pop("ended").message
    assert {id: one.code for id, one in errors.items()} == {"slow": "DEADLINE_EXCEEDED", "left": "UNAVAILABLE"}


async def test_each_part_of_results_and_logs_waits_for_the_next_slice():
    async def stream(request: Any, by: str) -> Any:
        row = SimpleNamespace(row=0, start=0, stop=999, attempt=1, outcome="failed", error="", results=b"")
        if hasattr(request, "from_row"):
            yield SimpleNamespace(job=JobInfo("j", 1, "failed"), rows=[row][request.from_row :])
        else:
            yield b""

    call = call_of(results.ResultQuery(), stream=stream, next_slice=(next_slice := AsyncMock()))
    for parts in ((await results.get_results(call)).parts, read_executor(call, "e", "Logs", pb.LogsRequest())):
        next_slice.reset_mock()
        assert 0 < len([part async for part in parts]) <= next_slice.await_count


@pytest.mark.parametrize(("path", "is_open"), [("/metrics", True), ("/metrics/other", False)])
async def test_other_sites_cannot_read_the_ids_of_jobs_from_metrics(path: str, is_open: bool):
    scope = {"type": "http", "method": "GET", "path": path, "headers": [(b"host", b"evil.example")]}
    await SiteGuard(app := AsyncMock(), (), lambda _: None)(scope, AsyncMock(), AsyncMock())
    assert app.called == is_open


FORM = "application/x-www-form-urlencoded"


@pytest.mark.parametrize(
    ("headers", "passes"),
    [
        ({}, True),
        ({"origin": "http://evil.example"}, False),
        ({"content-type": FORM, "authorization": "Bearer tf_a_b"}, True),
        ({"content-type": FORM, "authorization": "Basic YTpi", "cookie": "tiflow=00"}, False),
        ({"content-type": FORM}, False),
        ({"content-type": "text/plain"}, False),
        ({"content-type": "multipart/form-data; boundary=x"}, False),
    ],
)
async def test_a_body_that_another_site_can_send_is_refused(headers: dict[str, str], passes: bool):
    headers = {"host": "localhost", "content-length": "2"} | headers
    encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope = {"type": "http", "method": "POST", "path": "/api/v1/jobs", "headers": encoded}
    await SiteGuard(app := AsyncMock(), (), lambda _: None)(scope, AsyncMock(), AsyncMock())
    assert app.called == passes


def test_the_engine_gives_durations_in_nanoseconds():
    spec = spec_of(EngineJob(type="FakeJob", config=b'{"inject-error-interval": 3000000000}'))
    (block,) = spec.task.items
    assert msgpack.decode(block) == [{"target_tick": 0, "inject_error_ms": 3_000}] * 4


async def test_a_page_with_large_configs_ends_early(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(jobs, "PAGE_BYTES_MAX", 15_000)
    spec = JobSpec("j", TaskSpec(Command(("echo", "x" * 10_000))))
    page = JobPage(tuple(JobInfo(f"j{uid}", uid, "waiting") for uid in (3, 2, 1)))
    call = call_of(None, ask=AsyncMock(return_value=JobInfo("j", 1, "waiting", spec=spec)))

    page = await jobs._with_specs(call, page)

    assert ([job.id for job in page.jobs], page.next) == (["j3", "j2"], 2)
