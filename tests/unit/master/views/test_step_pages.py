"""Which timers the pages of a workflow's steps show, and what the pages cost."""

from collections import Counter
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from tiflow.master.views import step_pages
from tiflow.master.views.step_pages import Captured, StepPager
from tiflow.sched.state.calls import Call, CallRequest, Outcome, Phase
from tiflow.sched.state.parts import Step
from tiflow.sched.state.state import Clock
from tiflow.spec.steps import CALL, SLEEP, TIMEOUT, StepFilter, StepSpec


def shown(name: str, next_step_ms: int | None, end_ms: int, failure: str = "") -> dict[str, int]:
    """Count the steps of a job whose first step is a timer that runs from 1,000 to 5,000 ms."""
    job = Call(1, CallRequest("run"), 0, phase=Phase.FAILED if failure else Phase.SUCCEEDED, ended_at_ms=end_ms)
    rows = [Step(1, 1, StepSpec(1, SLEEP, name, wait_ms=4_000), 1, 1_000, Outcome(), 5_000)]
    if next_step_ms:
        rows.append(replace(rows[0], number=2, spec=StepSpec(2, CALL, "load"), order=2, began_at_ms=next_step_ms))
    return StepPager().page(Captured(job, rows, {}, Counter()), StepFilter(fold=20), 1, 50).counts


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


def long_run(count: int, now_ms: int = 0) -> Captured:
    job = Call(1, CallRequest("run"), 0)
    specs = [StepSpec(number, CALL, "load", arguments=f"order={number}") for number in range(1, count + 1)]
    rows = [Step(1, spec.number, spec, spec.number, 1_000, Outcome(), 2_000) for spec in specs]
    return Captured(job, rows, {}, Counter(), clock=Clock(now_ms, 2 * now_ms))


def test_a_reader_of_all_pages_examines_each_step_once():
    pager, numbers, start = StepPager(), [], 1
    with patch.object(step_pages, "record_of", wraps=step_pages.record_of) as record_of:
        while start:
            page = pager.page(long_run(95, now_ms=start), StepFilter(), start, 10)
            numbers += [step.spec.number for step in page.steps]
            start = page.next

    assert numbers == list(range(1, 96))
    assert record_of.call_count == 95


def test_a_page_follows_changes_of_the_steps_the_filter_and_the_reader():
    pager, search = StepPager(), StepFilter(text="order=")

    assert pager.page(long_run(20), StepFilter(), 1, 5).total == 20
    assert pager.page(long_run(21), StepFilter(), 6, 5).total == 21
    assert not pager.page(long_run(21), StepFilter("failed"), 6, 5).steps
    assert pager.page(long_run(21), search, 1, 5, sees_input=True).next == 6
    assert not pager.page(long_run(21), search, 6, 5).steps
