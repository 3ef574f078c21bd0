"""Simulations of the archive with fixed seeds. `make sim` runs new ones."""

import os
import subprocess
import sys
from collections import Counter

import pytest
import structlog

from tests.sim.raft.oracle import Violation
from tests.sim.raft.runner import disable_logging, find_planted_bug
from tests.sim.storage.planted import PLANTS
from tests.sim.storage.schedule import run

PLANTED_STEPS = 700


@pytest.fixture(autouse=True)
def _quiet():
    disable_logging()
    yield
    structlog.reset_defaults()


def test_two_schedules_violate_no_invariant():
    """A short version of the next test for the first tier."""
    assert (run(0) + run(1))["archive changes"]


@pytest.mark.tier(2)
def test_schedules_make_progress_and_violate_no_invariant():
    counts = sum(map(run, range(8)), Counter())

    for what in ("reads", "archive changes", "pages fetched"):
        assert counts[what] >= 5, counts
    for what in ("unarchived", "expired", "expired with a database"):
        assert counts[what], counts


@pytest.mark.tier(3)
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name):
    """If this test has become slow, run it with `-s`, and put the printed seeds into planted.py."""
    task = find_planted_bug("storage", name, PLANTED_STEPS, Violation)

    task._replace(bug=None).run()


@pytest.mark.tier(2)
def test_a_seed_gives_the_same_schedule_in_every_process(popen):
    """Even with another hash seed, and after other schedules."""
    script = (
        "from tests.sim.raft.runner import disable_logging; from tests.sim.storage.schedule import run; "
        "disable_logging(); run(2, trace=print)"
    )
    process = popen([sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": "1"}, stdout=subprocess.PIPE)
    events = []

    run(2, trace=lambda *event: events.append(" ".join(event) + "\n"))

    assert process.communicate()[0].decode().splitlines() == "".join(events).splitlines()
    assert len(events) > 1000
