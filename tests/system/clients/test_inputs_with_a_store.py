"""Large exceptions that other calls receive, in a cluster with a shared store."""

from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN

pytestmark = pytest.mark.tier(2)

LONG_S = 60 * SLOWDOWN


def test_a_large_exception_keeps_its_type_in_a_workflow_and_in_a_dependent_call(new_cluster, tmp_path: Path):
    @tiflow.task
    def fail() -> None:
        raise KeyError(bytes(10_000))

    @tiflow.workflow
    def catch() -> list[str]:
        names = []
        for pending in (fail.submit(), fail.start()):
            try:
                pending.result()
            except Exception as error:  # noqa: BLE001  its type is the result
                names.append(type(error).__name__)
        return names

    store = {"results": {"store": f"file://{tmp_path}/store"}}
    cluster = new_cluster(masters=1, executors=1, master_config=store, executor_config=store)
    with tiflow.connect(cluster.master_addrs):
        failed, size = fail.start(), tiflow.task(len)
        errors = tiflow.gather([failed, size.start(failed), size.submit(failed)], LONG_S, return_exceptions=True)
        names = [type(error).__name__ for error in errors] + catch.start().result(LONG_S)

    assert names == ["KeyError"] * 5
