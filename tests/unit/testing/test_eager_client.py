"""Each public method of a client and a job works in eager mode, or says that it needs a cluster."""

import inspect
from collections.abc import Iterator
from typing import Any

import pytest

import tiflow.testing
from tests.support.apps import write_app
from tiflow.errors import FailedPrecondition

PARTS = ("admin", "alerts", "apps", "limits", "projects", "schedules", "secrets", "tokens")
#: the methods that eager mode implements
WORKING = {
    "client": "ajob ajobs close job jobs signal_jobs",
    "job": "aask acancel aget ainfo arguments asignal ask cancel follow get history info result results run_now "
    "signal step_result tasks wait",
}
#: for the required parameters, by their name or by the name of their method
VALUES: dict[str, Any] = {"id": "one", "name": "go", "number": 1, "duration": "1m", "url": "json://127.0.0.1"}
ARGUMENTS: dict[str, dict[str, Any]] = {
    "client.start": {"spec": {"argv": ["true"]}},
    **{f"client.{name}": {"function": "listen"} for name in ("cancel_jobs", "delete_jobs", "retry_jobs")},
    **{f"client.{name}": {"function": "listen"} for name in ("run_jobs_now", "signal_jobs")},
}


@tiflow.workflow
def listen():
    return tiflow.signal("go").result()


@tiflow.workflow
def answer():
    tiflow.task(abs)(1)
    tiflow.publish("go", 1)
    tiflow.request("go").result(timeout="1d").reply(1)


def methods() -> Iterator[str]:
    with tiflow.testing.eager() as client:
        owners = {"client": tiflow.Client, "job": tiflow.Job} | {part: type(getattr(client, part)) for part in PARTS}
    for label, owner in owners.items():
        for name, member in inspect.getmembers(owner):
            is_part = label == "client" and name in PARTS
            if not name.startswith("_") and not is_part and (callable(member) or isinstance(member, property)):
                yield f"{label}.{name}"


@pytest.mark.parametrize("path", list(methods()))
async def test_a_method_works_or_is_refused(tiflow_eager, path, tmp_path, monkeypatch):
    monkeypatch.chdir(write_app(tmp_path, ""))
    label, name = path.split(".")
    if name in ("arguments", "run_now", "results", "result", "wait"):
        job = tiflow.task(abs).options(id="one", delay=1).start(1)
    else:
        job = answer.options(id="one").start()
    owner = {"client": tiflow_eager, "job": job}.get(label) or getattr(tiflow_eager, label)

    async def use():
        value = getattr(owner, name)
        if callable(value):
            given = dict(ARGUMENTS.get(path, {}))
            for one in inspect.signature(value).parameters.values():
                if one.default is one.empty and one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL):
                    given.setdefault(one.name, VALUES.get(one.name, "one"))
            value = value(**given)
        if inspect.iscoroutine(value):
            await value
        elif isinstance(value, Iterator):
            next(value)

    if name in WORKING.get(label, "").split():
        await use()
    else:
        with pytest.raises(FailedPrecondition, match=r"not available in eager mode; .*tiflow_cluster"):
            await use()


def test_signal_jobs_reaches_the_workflows_that_match(tiflow_caller):
    @tiflow.workflow
    def twice():
        return [tiflow.signal("go").result() for _ in range(2)]

    def signal(value, **options):
        return [job.id for job in tiflow_caller.signal_jobs("go", value, labels={"a": "b"}, **options).jobs]

    other = listen.start()
    first = listen.options(id="first", labels={"a": "b"}).start()
    second = twice.options(id="second", labels={"a": "b"}).start()
    tiflow.task(abs).options(labels={"a": "b"}, delay=9).start(1)
    found = tiflow_caller.signal_jobs("go", 0, labels={"a": "b"}, dry_run=True)
    late = listen.options(id="late", labels={"a": "b"}).start()

    assert signal(1, key="k", cutoff=found.cutoff) == [job.id for job in found.jobs] == ["first", "second"]
    assert signal(2, key="k") == ["late"]
    assert signal(3) == ["second"]
    assert tiflow.gather([first, second, late]) == [1, [1, 3], 2]
    assert other.info().state == "waiting"
