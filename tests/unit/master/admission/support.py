"""Deploys the app "shop" to a scheduler without I/O, and calls its functions by name."""

from itertools import count
from typing import Any

from msgspec.structs import replace

from tests.unit.sched.support import WALL_MS, Cluster
from tiflow.master.admission import apps, named_calls, rows, starting
from tiflow.python.signatures import parameters_of
from tiflow.rpc.api.arguments import EncodedArguments
from tiflow.sched.state.calls import Call
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import AppFunction, AppVersion
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import JobSpec, Python, TaskSpec

CODE = TaskSpec(Python("", (".",)))
ADA = EncodedArguments(items_encode(["ada"]), 1, keys=(("ada",),), texts=(("", "'ada'"),))
PER_CUSTOMER = LimitUse(LimitSpec("per-customer", 1, key="customer"))
_numbers = count(1)


def send(customer="nobody", order=1):
    pass


def function(name: str = "send", job: dict[str, Any] | None = None, **fields: Any) -> AppFunction:
    task = TaskSpec(Python("m:send", deployed=f"shop/{name}"), items=items_encode([{}]), **fields)
    return AppFunction("m:send", JobSpec("", task, is_call=True, **(job or {})), parameters_of(send))


def admit(code: TaskSpec = CODE, letter: str = "a", **functions: AppFunction) -> apps.AdmittedVersion:
    code = replace(code, env={"VERSION": letter, **code.env})
    return apps.admit_version("shop", AppVersion(letter * 12, code, functions), WALL_MS)


def deploy(cluster: Cluster, letter: str = "a", code: TaskSpec = CODE, **functions: AppFunction) -> None:
    known = cluster.state.apps.get("shop")
    admitted = admit(code, letter, **(functions or {"send": function()}))
    cluster.run(apps.deploy, admitted, f"deploy-{next(_numbers)}", known.deploy if known else 0, "ada")


def run(cluster: Cluster, admitted: rows.Admitted) -> Call:
    token = starting.token_of(f"token-{next(_numbers)}", cluster.now_ms, admitted.request.id)
    return cluster[cluster.run(starting.start, admitted, token).uid]


def call(cluster: Cluster, arguments: EncodedArguments = ADA, id: str = "", **options: Any) -> Call:
    job_id = id or f"job-{next(_numbers)}"
    return run(cluster, named_calls.admit_call(cluster.state, "shop/send", arguments, options, "ada", job_id, not id))


def workflow(name: str) -> AppFunction:
    task = function(name)
    task_spec = task.job.task
    task_spec = replace(task_spec, work=replace(task_spec.work, function=f"m:{name}", runs_as="workflow"))
    return replace(task, target=f"m:{name}", job=JobSpec("", task_spec, open=True))
