"""A workflow that waits for a step keeps its slot for a moment, unless other tasks need the slot."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from tiflow.master.leader import steps
from tiflow.spec.steps import LINGER_MS_MAX, LINGER_MS_MIN, StepRequest


@pytest.mark.parametrize(
    ("active", "is_queued", "linger_ms", "lingers"),
    [
        ([1, 0], True, LINGER_MS_MIN, True),  # the step is about to get the free slot
        ([1, 1], False, LINGER_MS_MIN, True),  # the step runs
        ([1, 1], True, LINGER_MS_MIN, False),
        ([1, 2], False, LINGER_MS_MIN, False),  # the step waits on an executor
        ([1, 1], True, LINGER_MS_MAX, True),  # a replay would cost more than the wait
    ],
)
async def test_a_short_workflow_gives_way_if_tasks_wait_for_a_slot(
    monkeypatch, active, is_queued, linger_ms, lingers
):
    executors = dict.fromkeys(range(len(active)), SimpleNamespace(slots=1))
    state = SimpleNamespace(executors=executors, active=active.__getitem__, queues={50: {}} if is_queued else {})
    requests = Mock(_machine=Mock(state=state), _watchers=AsyncMock(), _proposer=AsyncMock())
    monkeypatch.setattr(steps, "has_ended", lambda *_: False)

    await steps.StepRequests._linger(requests, Mock(), StepRequest(awaits=1, linger_ms=linger_ms))

    assert requests._watchers.until.called == lingers
