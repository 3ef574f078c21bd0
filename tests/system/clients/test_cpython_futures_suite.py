"""Run CPython's own tests of `concurrent.futures` on a cluster: Lib/test/test_concurrent_futures.py of version 3.11.

They mostly sleep, so several of them run in parallel.
"""

import importlib
import os
import re
import sys
import unittest
from collections.abc import Iterator
from concurrent.futures import BrokenExecutor, Future, ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tiflow.client.futures.executor import ClusterExecutor

DIRECTORY = REPOSITORY / ".tools" / "cpython"
if not (DIRECTORY / "test_concurrent_futures.py").exists() and not os.environ.get("CI"):
    pytest.skip("CPython's tests are missing; scripts/test-setup.sh 2 installs them", allow_module_level=True)
sys.path.append(str(DIRECTORY))
cpython: Any = importlib.import_module("test_concurrent_futures")
# calls of 6 s must exceed timeouts of 5 s, and quick calls must not: scale both times for slow machines
SCALE = 3 * SLOWDOWN
text = re.sub(r"(timeout=|sleep, |0, 0, )([56])\b", rf"\g<1>{SCALE:g} * \2", Path(cpython.__file__).read_text())
# the thread that delivers a result still refers to it for a moment after it has woken the caller
text = text.replace("self.assertIsNone(wr())\n\n\nclass ", "eventually(lambda: wr() is None)\n\n\nclass ")
cpython.eventually = eventually
exec(compile(text, cpython.__file__, "exec"), vars(cpython))

PARALLEL = 3
SLOTS = 16

PROCESSES = "checks the processes and threads of ProcessPoolExecutor"
SCRIPT = "runs a script with an executor of the standard library; tests/api runs scripts with a pool"
CRASH = "expects that a crash breaks the pool; here it fails only its call: tests/api"
SKIPPED = {
    "test_cancel_futures": "expects that a call has started when `submit` returns; tests/api waits for that",
    "test_interpreter_shutdown": SCRIPT,
    "test_submit_after_interpreter_shutdown": SCRIPT,
    "test_hang_gh83386": SCRIPT,
    "test_traceback": "expects a private class as the cause of an exception; tests/api checks the cause",
    "test_max_workers_too_large": "only for Windows",
    "test_killed_child": PROCESSES,
    "test_ressources_gced_in_workers": PROCESSES,
    "test_saturation": PROCESSES,
    "test_idle_process_reuse_one": PROCESSES,
    "test_idle_process_reuse_multiple": PROCESSES,
    "test_max_tasks_per_child": "executors decide how long their workers live",
    "test_max_tasks_per_child_defaults_to_spawn_context": "as above",
    "test_max_tasks_early_shutdown": "as above",
    "test_exit_at_task_unpickle": CRASH,
    "test_error_at_task_unpickle": CRASH,
    "test_crash_at_task_unpickle": CRASH,
    "test_crash_during_func_exec_on_worker": CRASH,
    "test_crash_during_result_pickle_on_worker": CRASH,
    "test_error_during_result_unpickle_in_result_handler": CRASH,
    "test_exit_during_result_unpickle_in_result_handler": CRASH,
    "test_shutdown_deadlock": CRASH,
    "test_shutdown_deadlock_pickle": PROCESSES,
}


class OnPool(cpython.ExecutorMixin):  # type: ignore[misc]
    client: tiflow.Client

    def executor_type(
        self, max_workers: int | None = None, mp_context: None = None, **options: Any
    ) -> ClusterExecutor:
        return self.client.executor(max_workers=max_workers, **options)

    def get_context(self) -> None:
        return None

    def _assert_logged(self, _message: str) -> Any:
        return nullcontext()  # the exception of an initializer is in the log of its task


GROUPS = (
    cpython.InitializerMixin,
    cpython.FailingInitializerMixin,
    cpython.ExecutorShutdownTest,
    cpython.WaitTests,
    cpython.AsCompletedTests,
    cpython.ProcessPoolExecutorTest,
    cpython.ExecutorDeadlockTest,
)
CASES = [
    case(name)
    for group in GROUPS
    for case in [type(group.__name__, (OnPool, group, unittest.TestCase), {})]
    for name in unittest.defaultTestLoader.getTestCaseNames(case)
]


@pytest.fixture(scope="module")
def results() -> Iterator[dict[str, Future[unittest.TestResult]]]:
    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(masters=1, executors=1, slots=SLOTS) as cluster,
        ThreadPoolExecutor(PARALLEL) as threads,
    ):
        OnPool.client = cluster.client()
        patch.setattr(
            ClusterExecutor,
            "_broken",
            property(lambda pool: isinstance(pool._queue.refusal, BrokenExecutor)),
            raising=False,
        )
        yield {case.id(): threads.submit(case.run) for case in CASES if case._testMethodName not in SKIPPED}


@pytest.mark.tier(3)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id().rpartition("__.")[2])
def test_cpython(case: unittest.TestCase, results: dict[str, Future[unittest.TestResult]]):
    if reason := SKIPPED.get(case._testMethodName):
        pytest.skip(f"not applicable: {reason}")
    result = results[case.id()].result()
    assert result.wasSuccessful(), (result.failures + result.errors)[0][1]
