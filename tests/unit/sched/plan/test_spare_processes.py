"""Woken workflows that find no slot run in the spare process of an executor."""

from typing import Any

import pytest

from tests.unit.sched.planning import Site, cpu, limit
from tests.unit.sched.runs import Run
from tests.unit.sched.support import own
from tiflow.sched.actions import app_versions, cancel_and_pause, executors, workflows
from tiflow.sched.actions.busy.spare_quantum import LOAD_MS_MAX, QUANTUM_MS, SLOT_WAIT_MS
from tiflow.sched.plan.contenders import CLASSES_MAX
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import Template
from tiflow.spec.model import Selector


@pytest.fixture
def site() -> Site:
    site = Site()
    site.join(labels={"zone": "a"})
    site.deploy("v1", Template("app/w", is_workflow=True))
    site.function("f")
    return site


def listening(site: Site, function: str = "app/w", project: str = "default", **options: Any) -> Run:
    run = Run.start(site, function, project=project, overrides=own(**options))
    run.listen(1)
    run.suspend(1)
    return run


def wake_without_slot(site: Site, *runs: Run) -> int:
    """Return the uid of the call that occupies the slot."""
    export = site.start()
    for run in runs:
        run.signal(b"1")
        site.advance(1)
    site.advance(SLOT_WAIT_MS)
    return export


def in_spares(site: Site) -> list[int]:
    return [call.uid for call in site.running() if call.lease.seat.is_spare]


def test_a_woken_workflow_passes_any_number_of_urgent_classes_but_a_new_run_does_not(site: Site):
    run = listening(site, limits=(limit("flows", 1),))
    site.project("default", slots_max=1)
    for number in range(2 * CLASSES_MAX + 2):
        site.start(site.function(f"f{number}", priority=100))
    new = site.start("app/w")

    wake_without_slot(site, run)
    assert in_spares(site) == [run.uid]

    site.report(run.uid)
    site.advance(SLOT_WAIT_MS)
    assert site[new].phase is Phase.QUEUED
    assert len(site.running()) == 1


def test_a_slot_that_becomes_free_within_a_moment_is_preferred(site: Site):
    run, export = listening(site), site.start()
    run.signal(b"1")

    site.advance(SLOT_WAIT_MS - 1)
    site.report(export)

    assert not run.job.lease.seat.is_spare


def test_projects_take_turns_and_each_serves_its_most_urgent_and_longest_waiting_workflow(site: Site):
    site.project("team")
    site.function("team:w", is_workflow=True, project="team")
    late, early, first = (listening(site) for _ in range(3))
    urgent = listening(site, priority=90)
    team = [listening(site, "team:w", "team") for _ in range(2)]
    wake_without_slot(site, first, early, late, urgent, *team)

    for run in (first, team[0], urgent, team[1], early, late):
        assert in_spares(site) == [run.uid]
        site.report(run.uid)


def test_pauses_drains_and_selectors_apply(site: Site):
    run = listening(site, selectors=(Selector("zone", "eq", ("a",)),))
    site.start()
    site.join("other")
    site.run(app_versions.set_paused, "app", is_paused=True)
    wake_without_slot(site, run)
    site.run(executors.drain, "e0")
    site.run(app_versions.set_paused, "app", is_paused=False)
    site.run(cancel_and_pause.set_paused, run.job.request.id, is_paused=True)
    site.run(executors.undrain, "e0")
    site.advance(SLOT_WAIT_MS)
    assert not in_spares(site)

    site.run(cancel_and_pause.set_paused, run.job.request.id, is_paused=False)
    site.elect()
    site.advance(SLOT_WAIT_MS)

    assert site.executor_of(run.uid) == "e0"


def test_the_end_of_a_pause_or_of_a_drain_frees_the_spare_process_at_once(site: Site):
    first, second = listening(site), listening(site)
    site.run(app_versions.set_paused, "app", is_paused=True)
    wake_without_slot(site, first, second)

    site.run(app_versions.set_paused, "app", is_paused=False)
    assert in_spares(site) == [first.uid]

    site.run(executors.drain, "e0")
    site.report(first.uid)
    site.run(executors.undrain, "e0")
    assert in_spares(site) == [second.uid]


def test_a_workflow_with_resources_waits_for_a_slot_and_blocks_no_other(site: Site):
    large, plain = listening(site, resources=cpu(1)), listening(site)

    wake_without_slot(site, large, plain)

    assert in_spares(site) == [plain.uid]


def test_a_function_that_spins_waits_for_a_slot_and_its_imports_do_not_count(site: Site):
    run = listening(site)
    export = wake_without_slot(site, run)
    site.advance(LOAD_MS_MAX // 2)
    site.report(run.uid, None)
    site.advance(QUANTUM_MS - 1)
    assert run.job.lease.stop is None

    site.advance(1)
    run.stop_calls()
    site.advance(SLOT_WAIT_MS)
    assert (run.job.phase, run.job.failures) == (Phase.QUEUED, 0)

    site.report(export)
    assert not run.job.lease.seat.is_spare


def test_an_import_that_hangs_does_not_keep_the_spare_process(site: Site):
    run = listening(site)
    wake_without_slot(site, run)

    site.advance(LOAD_MS_MAX)

    assert run.job.lease.stop is Code.STOPPED


@pytest.mark.parametrize("is_canceled_first", [False, True])
def test_a_cancellation_reaches_a_function_that_needs_a_slot_for_its_step(site: Site, is_canceled_first: bool):
    run = listening(site)
    wake_without_slot(site, run)
    if is_canceled_first:
        run.cancel()
    run.ask(workflows.wait_for_slot)
    site.advance(SLOT_WAIT_MS)
    assert site.is_running(run.uid) == is_canceled_first

    run.cancel()
    site.advance(SLOT_WAIT_MS)

    assert in_spares(site) == [run.uid]
