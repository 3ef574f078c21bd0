"""Tests of the linearizability check of `make chaos`."""

from tests.support.linearizability import Operation, find_anomaly
from tests.system.chaos.history import MISSING, a_job


def history(*rows):
    return [Operation("job", *row) for row in rows]


CREATED, PAUSED, CANCELED = ("c1", "waiting"), ("c1", "paused"), ("c1", "canceled")


def test_a_linearizable_history_is_accepted():
    assert not find_anomaly(
        history(
            (0, ("read",), 1, MISSING),
            (1, ("submit", "c1"), 5, "done"),
            (2, ("submit", "c2"), 6, "exists"),
            (3, ("read",), 4, CREATED),
            (7, ("pause",)),  # no answer
            (8, ("read",), 9, CREATED),
            (9, ("read",), 10, PAUSED),
            (11, ("cancel",), 12, "done"),
            (13, ("read",), 14, CANCELED),
        ),
        a_job,
    )


def test_stale_reads_lost_submissions_and_double_submissions_are_found():
    submitted = (0, ("submit", "c1"), 1, "done")
    for rows in (
        (submitted, (2, ("read",), 3, MISSING)),
        (submitted, (2, ("submit", "c2"), 3, "done")),
        (submitted, (2, ("cancel",), 3, "done"), (4, ("read",), 5, CREATED)),
        (submitted, (2, ("read",), 3, PAUSED)),
        ((0, ("read",), 1, CREATED), (2, ("submit", "c1"), 3, "done")),
    ):
        assert find_anomaly(history(*rows), a_job)
