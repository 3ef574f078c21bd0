"""Counts the Python function calls of a `submit`, a `start` and a workflow in all processes, so that no change can
raise them unnoticed. Never raise a budget: move the cost of a feature to the calls that use it."""

import sys
from itertools import islice
from types import ModuleType

import pytest

from tests.support.python_calls import BUDGETS, counted_cluster

#: A busy machine only adds calls, so the test ends as soon as the counts have fallen far enough.
REPETITIONS_MAX = 200


@pytest.mark.tier(1)
def test_a_call_stays_within_its_budget_of_python_calls(monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    with counted_cluster() as cluster:
        for operation in BUDGETS:
            for calls in islice(cluster.measure(operation), REPETITIONS_MAX):
                totals = {role: counts.total() for role, counts in calls.items()}
                if sum(totals.values()) <= BUDGETS[operation]:
                    break

            assert all(totals[role] for role in ("client", "leader", "agents", "workers")), (
                "a process was not counted"
            )
            assert sum(totals.values()) <= BUDGETS[operation], (
                f"{totals}; `make bench NAME=calls ARGS='{operation} --functions 100'` lists the functions"
            )
