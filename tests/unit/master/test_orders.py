"""The answers to requests that pause, resume or cancel a job."""

from types import SimpleNamespace
from typing import Any

import pytest

from tiflow.errors import NotFound
from tiflow.master.api.jobs import JobService
from tiflow.sched.state.commands import CancelJob, PauseJob, ResumeJob


@pytest.mark.parametrize("order", [PauseJob("j"), ResumeJob("j"), CancelJob("j")])
async def test_a_job_that_is_submitted_after_the_command_is_not_returned(order: Any):
    """Otherwise the caller would assume that the new job is paused."""
    state = SimpleNamespace(jobs={})

    async def propose(_: object) -> None:
        state.jobs["j"] = object()  # submitted after the command
        raise NotFound("job j not found")

    async def archived(*_: object) -> None:
        return None

    context = SimpleNamespace(leader=None, state=state, archived=archived, proposer=SimpleNamespace(propose=propose))

    with pytest.raises(NotFound, match="job j not found"):
        await JobService(context)._order(order)  # type: ignore[arg-type]
