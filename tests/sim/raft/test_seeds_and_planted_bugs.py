"""Simulations of a cluster with fixed seeds. `make sim N=2000` runs new ones."""

import os
import subprocess
import sys
from multiprocessing import get_context

import pytest
import structlog

from tests.sim.raft.oracle import Violation
from tests.sim.raft.planted import PLANTS, Edit, _edited, planted
from tests.sim.raft.runner import Task, attempt, disable_logging, plants_of
from tests.sim.raft.schedule import run
from tests.sim.raft.stories import STORIES
from tiflow.raft.consensus.core import Core


@pytest.fixture(autouse=True)
def _quiet():
    disable_logging()
    yield
    structlog.reset_defaults()


@pytest.fixture(scope="module")
def pool():
    with get_context("spawn").Pool(os.cpu_count(), disable_logging) as processes:
        yield processes


def _findings(pool, tasks):
    return [(task, what) for task, what in pool.imap_unordered(attempt, tasks, chunksize=8) if what is not None]


def test_schedules_make_progress_and_violate_no_invariant():
    """A schedule in which no request succeeds would prove nothing."""
    outcomes = []
    for seed in range(20):
        print(f"seed {seed}")
        outcomes.append(run(seed))

    assert sum(outcome.acknowledged for outcome in outcomes) > 100
    assert sum(outcome.reads for outcome in outcomes) > 20
    assert sum(outcome.renewals for outcome in outcomes) > 20
    assert sum(outcome.terms for outcome in outcomes) > 2 * len(outcomes)


@pytest.mark.tier(3)
def test_every_planted_bug_is_found(pool):
    """Each bug is found by one of its seeds, and without the bug, its seeds find nothing.

    A change of tiflow/raft can make seeds useless: `python -m tests.sim.raft --planted NAME --base 0` finds new ones.
    """
    tasks = [Task(seed, weather=name, bug=name) for name, plant in PLANTS.items() for seed in plant.seeds]
    assert {task.bug for task in tasks} | set(STORIES) == set(PLANTS), "each planted bug needs seeds or a story"

    first = [task for task in tasks if task.seed == PLANTS[task.bug].seeds[0]]
    found = {task.bug for task, _ in _findings(pool, first)}
    found |= {task.bug for task, _ in _findings(pool, [task for task in tasks if task.bug not in found])}

    assert {task.bug for task in tasks} - found == set()
    assert _findings(pool, [task._replace(bug=None) for task in tasks]) == []


@pytest.mark.tier(2)
@pytest.mark.parametrize("name", STORIES)
def test_each_story_finds_its_planted_bug(name):
    STORIES[name]()

    with planted(name), pytest.raises(Violation):
        STORIES[name]()


@pytest.mark.tier(2)
@pytest.mark.parametrize("simulation", ["raft", "storage", "durable", "sched"])
def test_each_planted_bug_still_matches_the_source(simulation):
    plants = plants_of(simulation)
    for name in plants:
        with planted(name, plants):
            pass


def test_an_edit_that_does_not_match_the_source_is_an_error():
    with pytest.raises(LookupError, match="does not occur exactly once"):
        _edited(Core, Core.join, [Edit(Core, "join", "no such text", "")])


@pytest.mark.tier(2)
def test_a_seed_gives_the_same_schedule_in_every_process(popen):
    """Even with different hash seeds."""
    script = (
        "from tests.sim.raft.runner import disable_logging; from tests.sim.raft.schedule import run; "
        "disable_logging(); [run(seed, trace=lambda *event: print(*event)) for seed in (3, 48, 184)]"
    )
    processes = [
        popen([sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": salt}, stdout=subprocess.PIPE)
        for salt in ("1", "2")
    ]

    one, other = (process.communicate()[0] for process in processes)

    assert [process.returncode for process in processes] == [0, 0]
    assert len(one.splitlines()) > 1000
    assert one == other
