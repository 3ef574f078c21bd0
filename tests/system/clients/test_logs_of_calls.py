"""The logs of submitted calls on the disk of an executor."""

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, eventually
from tests.support.task_logs import logs_in

pytestmark = pytest.mark.tier(2)

LONG_S = 60 * SLOWDOWN


def test_the_logs_of_successes_push_out_only_each_other(new_cluster):
    patches = {"e1": "from tiflow.exec.data import task_logs; task_logs.KEPT_MAX = 2"}
    cluster = new_cluster(masters=1, executors=1, patches=patches)
    say = tiflow.task(lambda number: print(f"call {number}") or 1 / number)

    def logged() -> set[str]:
        return {text.strip() for name, text in logs_in(cluster.data_dir("e1")).items() if name.endswith(".out")}

    with tiflow.connect(cluster.master_addrs):
        assert isinstance(say.submit(0).exception(LONG_S), ZeroDivisionError)
        tiflow.gather(say.map(range(1, 10)), LONG_S)
        for number in (10, 11):
            say.submit(number).result(LONG_S)

        eventually(lambda: logged() == {"call 0", "call 10", "call 11"})
