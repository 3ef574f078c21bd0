"""The seeds that have failed in the past. When `make sim` finds another one, fix the cause and add the seed here.

Never remove a seed. A change of the simulation or of the log can turn a seed into a different schedule, so a fix also
needs a test that does not depend on the seed.
"""

from collections.abc import Iterator
from importlib import import_module
from typing import NamedTuple

import pytest
import structlog

from tests.sim.raft.runner import disable_logging


class Failure(NamedTuple):
    seed: int
    cause: str
    reaches: str = ""  #: an event that the schedule must count, or else it cannot show the failure
    options: dict[str, object] = {}  #: the arguments of `schedule.run` that restore the original schedule


FAILURES: dict[str, list[Failure]] = {
    "durable": [
        Failure(
            195840649662,
            "a killed process was blamed on a step that it was about to skip",
            "replayed",
            {"may_be_async": False},
        ),
        Failure(184592327656, "a retried workflow failed at a timeout that it had handled before", "replayed"),
        Failure(244863513444, "the model forbade refusing a used key to other arguments", "retries"),
        Failure(476608014104, "the model forbade deleting a skipped step with its input", "retries"),
        Failure(646797155858, "the mock of the model in a check of an upgrade could not count"),
        Failure(9530788442, "after a retry, the clock's origin moved to a step that was recorded later", "retries"),
        Failure(1076334678168, "the model forgot that a quota had postponed a step until after the cancel"),
    ],
    "raft": [
        Failure(2000002278, "slow followers waited for a leader that had resigned and had room again"),
        Failure(2000036208, "the same, while the third member was down"),
        Failure(2000705325, "the oracle counted a late acknowledgement of entries that a newer leader had replaced"),
    ],
    "sched": [
        Failure(
            452512942408, "a reserved slot idled while its owner waited behind the calls it held back", "attempts"
        ),
        Failure(916883293432, "the oracle forgot a seat's long lease between two slices", "postponed expiries"),
        Failure(916883293798, "begun runs alone filled the quota of jobs and its reserve", "outgrown quotas"),
    ],
    "storage": [
        Failure(397852830175, "a master that copied an archive took a removed job from its own log", "pages fetched"),
        Failure(
            1032132157114, "followers waited for a damaged archive although their logs had its jobs", "pages fetched"
        ),
    ],
}


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    disable_logging()
    yield
    structlog.reset_defaults()


@pytest.mark.tier(2)
@pytest.mark.parametrize(
    ("simulation", "failure"),
    [pytest.param(name, one, id=f"{name}-{one.seed}") for name, failures in FAILURES.items() for one in failures],
)
def test_a_seed_that_has_failed_passes(simulation: str, failure: Failure):
    counts = import_module(f"tests.sim.{simulation}.schedule").run(failure.seed, **failure.options)

    if failure.reaches:
        assert counts[failure.reaches]
