"""Searches by error and by time find the same jobs in the state and in the archive, and skip what they can."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from tests.system.metadata.masters import Master
from tiflow.master.api import job_list
from tiflow.master.views.job_index import JobIndex
from tiflow.meta.archive_schema import PERIOD_MS
from tiflow.rpc.api.jobs import ListJobs
from tiflow.sched.state.calls import Code
from tiflow.sched.state.state import State
from tiflow.views.job_filter import JobFilter


def set_version(state: State, uid: int, version: str) -> None:
    state.calls.put(replace(state.calls[uid], version=version))


async def test_one_request_finds_old_jobs_by_their_error_or_time(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(job_list, "SEARCHED_MAX", 5)
    master, times_ms = Master(tmp_path), {}
    cluster, index = master.cluster, JobIndex(master.machine)
    cluster.join()
    errors = {"key": "KeyError: \u00c4", "value": "ValueError"}
    for name in ("first", *errors, *"abcdef"):
        job = master.start(name, arguments=f"name={name}")
        cluster.report(
            job.uid, Code.RAISED if name in errors else Code.SUCCEEDED, message=errors.get(name, ""), is_final=True
        )
        cluster.run(set_version, job.uid, f"of-{name}")
        times_ms[name] = job.submitted_at_ms
        cluster.advance(PERIOD_MS)

    async with master.leading() as archive:
        context: Any = SimpleNamespace(state=master.state, job_index=index, archive=archive)

        async def found(**fields: Any) -> dict[str, str]:
            page = await job_list.list_jobs(context, ListJobs(filter=JobFilter(**fields)))
            assert not page.next, "the search has ended early"
            return {job.id: job.error for job in page.jobs}

        for _ in ("in the state", "in the archive"):
            assert await found(state=("failed", "canceled")) == await found(error="ERROR") == errors
            assert await found(error="keyerror: \u00e4") == {"key": errors["key"]}
            assert await found(error="value", submitted_before_ms=times_ms["value"]) == {}
            assert await found(submitted_after_ms=times_ms["first"], submitted_before_ms=times_ms["a"]) == errors
            assert list(await found(submitted_after_ms=times_ms["e"])) == ["f"]
            assert await found(submitted_after_ms=times_ms["f"] + PERIOD_MS) == {}
            assert await found(state=("failed",), ended_after_ms=times_ms["value"] - 1) == {"value": "ValueError"}
            assert await found(state=("failed",), ended_before_ms=times_ms["value"]) == {"key": errors["key"]}
            assert await found(state=("failed",), arguments="name=value") == {"value": "ValueError"}
            assert await found(state=("failed",), arguments="=val") == {"value": "ValueError"}
            assert await found(state=("failed",), arguments="name=val") == {}
            assert await found(state=("failed",), arguments="ValueError") == {}
            assert await found(state=("failed",), version="of-value") == {"value": "ValueError"}
            assert await found(state=("failed",), version="ValueError") == {}
            master.archive_ended()
            assert not master.state.calls
