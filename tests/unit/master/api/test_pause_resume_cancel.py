"""The answers to requests that pause, resume or cancel a job."""

from types import SimpleNamespace
from typing import Any

from tests.unit.sched.support import Cluster
from tiflow.master.admission import admission, starting
from tiflow.master.api.jobs import JobService
from tiflow.rpc.api.jobs import PauseJob
from tiflow.sched.actions.lookup import find_job
from tiflow.sched.state.state import State
from tiflow.spec.model import Command, JobSpec, TaskSpec


async def test_a_job_that_is_submitted_during_the_request_is_never_returned_unchanged():
    """Otherwise the caller would assume that the new job is paused."""
    cluster = Cluster()

    async def propose(*arguments: Any, **keywords: Any) -> Any:
        return cluster.run(*arguments, **keywords)

    async def read() -> State:
        admitted = admission.admit(JobSpec("j", TaskSpec(Command(("true",)))), "bob")
        cluster.run(starting.start, admitted, starting.token_of("token", cluster.now_ms, "j"))
        return cluster.state

    async def find(state: State, job_id: str, uid: int) -> Any:
        return state, find_job(state, job_id, uid)

    context: Any = SimpleNamespace(
        state=cluster.state, read=read, find=find, proposer=SimpleNamespace(propose=propose)
    )
    caller: Any = SimpleNamespace(name="ada")

    assert (await JobService(context).pause_job(PauseJob("j"), caller)).state == "paused"
