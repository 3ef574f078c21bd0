"""Every way to run a function has the same outcome, and the cluster reports the same state for it.

Each test runs one scenario in all ways, and compares a table of what has happened with a single expectation.
These are the ways in which a script can make a call. tests/system/promises has the ways in which tiflow runs one.
"""

import json
import re
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.support.work import contract
from tests.support.work.contract import VALUE, Declined

WAIT_S = 60


class Call(NamedTuple):
    client: tiflow.Client
    name: str  #: name of the function in `contract`
    options: dict[str, Any]
    plan: list[str]  #: see `contract.behave`

    @property
    def task(self) -> Any:
        return tiflow.task(contract.FUNCTIONS[self.name], **self.options)


class Started(NamedTuple):
    result: Callable[[], Any]
    cancel: Callable[[], object]


def of_future(future: Any) -> Started:
    return Started(partial(future.result, WAIT_S), partial(future.cancel, force=True))


def of_job(job: tiflow.Job[Any]) -> Started:
    return Started(partial(job.result, WAIT_S), job.cancel)


def of_map(job: tiflow.Job[Any]) -> Started:
    def result() -> Any:
        (value,) = job.result(WAIT_S)
        return value

    return Started(result, job.cancel)


def from_job_file(call: Call) -> Started:
    keys = {"function": f"{contract.__name__}:{call.name}", "items": [call.plan], "path": [str(Path.cwd())]}
    keys |= {name.replace("_", "-"): value for name, value in call.options.items()}
    if "retry-on" in keys:
        keys["retry-on"] = [kind.__name__ for kind in call.options["retry_on"]]
    lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items() if key != "env"]
    lines += [f"env.{key} = {json.dumps(value)}" for key, value in call.options.get("env", {}).items()]
    file = Path(call.plan[0]).with_suffix(".toml")
    file.write_text("\n".join(lines))
    return of_map(call.client.start(file))


WAYS: dict[str, Callable[[Call], Started]] = {
    "submit": lambda call: of_future(call.task.submit(call.plan)),
    "map": lambda call: of_future(call.task.map([call.plan])[0]),
    "executor": lambda call: of_future(call.client.executor().submit(call.task, call.plan)),
    "start": lambda call: of_job(call.task.start(call.plan)),
    "start_map": lambda call: of_map(call.task.start_map([call.plan])),
    "job_file": from_job_file,
    "call_in_workflow": lambda call: of_job(contract.call_step.start(call.name, call.options, call.plan)),
    "submit_in_workflow": lambda call: of_job(contract.submit_step.start(call.name, call.options, call.plan)),
}


@dataclass
class Scenario:
    actions: list[str]  #: what each attempt does
    outcome: object  #: the value, or the class of the exception
    state: str
    attempts: int = 1
    options: dict[str, Any] = field(default_factory=dict)
    variables: list[str] | None = None  #: see `contract._record`; None: they are not checked


RETRY = {"retries": 2, "backoff": 0}
SETTINGS = {"env": {"COLOR": "red"}, "setup": f"{contract.__name__}:set_up", "cpu": 1}


def retry_on(*kinds: type[BaseException]) -> dict[str, Any]:
    return RETRY | {"retry_on": list(kinds)}


SCENARIOS = {
    "value": Scenario(["return"], VALUE, "succeeded"),
    "exception": Scenario(["raise"], Declined, "failed"),
    "crash": Scenario(["crash"], tiflow.TaskFailed, "failed"),
    # a timeout may come before the attempt has recorded itself, if the machine is busy
    "timeout": Scenario(["hang"], tiflow.TaskFailed, "failed", options={"timeout": "1s", "grace": 0}),
    "cancel": Scenario(["hang"], tiflow.errors.CallCanceled, "canceled", options=RETRY | {"grace": 0}),
    "retries": Scenario(["raise", "crash", "return"], VALUE, "succeeded", 3, RETRY),
    "retries_used_up": Scenario(["crash", "raise"], Declined, "failed", 3, RETRY),
    "retry_on_a_base_class": Scenario(["raise", "return"], VALUE, "succeeded", 2, retry_on(LookupError)),
    "retry_on_every_attempt": Scenario(["raise", "raise", "return"], VALUE, "succeeded", 3, retry_on(Exception)),
    "retry_on_another_class": Scenario(["raise"], Declined, "failed", 1, retry_on(ConnectionError)),
    "retry_on_excludes_crashes": Scenario(["crash", "return"], tiflow.TaskFailed, "failed", 1, retry_on(Exception)),
    "retry_on_excludes_timeouts": Scenario(
        ["hang"], tiflow.TaskFailed, "failed", 1, retry_on(ConnectionError) | {"timeout": "1s", "grace": 0}
    ),
    "retry_on_task_failed": Scenario(["crash", "raise"], Declined, "failed", 2, retry_on(tiflow.TaskFailed)),
    "options": Scenario(["return"], VALUE, "succeeded", options=SETTINGS, variables=["red", "yes", "1"]),
}
QUICK = ("value", "exception", "retries", "cancel")


def outcome_of(started: Started) -> object:
    try:
        return started.result()
    except (Declined, tiflow.TaskFailed, tiflow.Canceled) as error:
        raised = error
    if isinstance(raised, Declined):
        assert (str(raised), raised.hint) == ("declined with 402", "no funds")
        assert 'raise Declined(402, hint="no funds")' in "".join(traceback.format_exception(raised))
    return type(raised)


@pytest.mark.parametrize(
    ("name", "function"),
    [
        pytest.param(name, function, marks=pytest.mark.tier(1 if name in QUICK and function == "behave" else 2))
        for name in SCENARIOS
        for function in contract.FUNCTIONS
    ],
)
def test_all_ways_agree(cluster: Cluster, tmp_path: Path, name: str, function: str):
    scenario = SCENARIOS[name]
    running = {}
    with tiflow.connect(cluster.master_addrs) as client:
        for way, start in WAYS.items():
            book = tmp_path / way
            started = running[way] = start(Call(client, function, scenario.options, [str(book), *scenario.actions]))
            if name == "cancel":
                eventually(partial(contract.read, book), within_s=WAIT_S)
                started.cancel()
            if "timeout" not in scenario.options:  # calls that time out only wait, so they run side by side
                outcome_of(started)
        outcomes = {way: outcome_of(started) for way, started in running.items()}

    def same_for_all(value: object) -> dict[str, object]:
        return dict.fromkeys(WAYS, value)

    assert outcomes == same_for_all(scenario.outcome)
    client = cluster.client()
    states = [client.job(job.id).wait(timeout=WAIT_S).state for job in client.jobs()]
    assert states == [scenario.state] * (len(WAYS) - 1)  # `submit` and `map` share a job
    books = {way: contract.read(tmp_path / way) for way in WAYS}
    if "timeout" in scenario.options:
        assert max(map(len, books.values())) <= 1
        return
    assert {way: len(book) for way, book in books.items()} == same_for_all(scenario.attempts)
    attempts = [attempt for book in books.values() for attempt in book]
    calls = {(attempt["job_id"], attempt["key"]) for attempt in attempts}
    assert {job_id for job_id, _ in calls} == {job.id for job in client.jobs()}
    assert len(calls) == len({key for _, key in calls}) == len(WAYS), "each call has one key of its own"
    assert {attempt["tenant"] for attempt in attempts} == {"unset"}
    if scenario.variables:
        assert {way: book[0]["variables"] for way, book in books.items()} == same_for_all(scenario.variables)


def test_no_way_runs_a_task_on_an_executor_that_it_excludes(cluster: Cluster, tmp_path: Path):
    book = tmp_path / "book"
    with tiflow.connect(cluster.master_addrs) as client:
        calls = [
            start(Call(client, "behave", {"selectors": ["nowhere"]}, [str(book), "return"]))
            for start in WAYS.values()
        ]

        def all_tasks_wait() -> bool:
            """Count tasks instead of jobs, because `submit` and `map` share a job."""
            reasons = [str(client.job(job.id).info().waiting) for job in client.jobs()]
            counts = re.findall(r"(\d+) of \d+ tasks wait: needs nowhere", "\n".join(reasons))
            assert sum(map(int, counts)) == len(WAYS), reasons
            return True

        eventually(all_tasks_wait, within_s=WAIT_S)
        for call in calls:
            call.cancel()
        assert [outcome_of(call) for call in calls] == [tiflow.errors.CallCanceled] * len(WAYS)
    assert not book.exists()
