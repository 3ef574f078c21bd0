"""Which timers the pages of a workflow's steps show."""

from collections import Counter

import pytest
from msgspec.structs import replace

from tiflow.master.views.step_pages import Captured, step_page
from tiflow.sched.state.calls import Call, CallRequest, Outcome, Phase
from tiflow.sched.state.parts import Step
from tiflow.spec.steps import CALL, SLEEP, TIMEOUT, StepFilter, StepSpec


def shown(name: str, next_step_ms: int | None, end_ms: int, failure: str = "") -> dict[str, int]:
    """Count the steps of a job whose first step is a timer that runs from 1,000 to 5,000 ms."""
    job = Call(1, CallRequest("run"), 0, phase=Phase.FAILED if failure else Phase.SUCCEEDED, ended_at_ms=end_ms)
    rows = [Step(1, 1, StepSpec(1, SLEEP, name, wait_ms=4_000), 1, 1_000, Outcome(), 5_000)]
    if next_step_ms:
        rows.append(replace(rows[0], number=2, spec=StepSpec(2, CALL, "load"), order=2, began_at_ms=next_step_ms))
    return step_page(Captured(job, rows, {}, Counter()), StepFilter(fold=20), 1, 50).counts


@pytest.mark.parametrize(
    ("next_step_ms", "end_ms", "failure", "steps"),
    [
        (None, 2_000, "", 0),  # the job ended in time
        (2_000, 9_000, "", 1),  # the function went on in time
        (5_010, 9_000, "", 2),  # the function handled the timeout
        (2_000, 5_010, "TimeoutError", 2),  # a loop over `as_completed` failed
    ],
)
def test_a_timeout_is_left_out_if_its_wait_ended_in_time(next_step_ms: int, end_ms: int, failure: str, steps: int):
    assert sum(shown(TIMEOUT, next_step_ms, end_ms, failure).values()) == steps


def test_a_sleep_that_outlasts_its_job_has_not_succeeded():
    assert shown("", None, 2_000, "deadline") == {"canceled": 1}
    assert shown("", None, 5_010) == {"succeeded": 1}
