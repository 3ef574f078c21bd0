"""Reading a value runs no code in a reader who may do more than the code's author."""

import asyncio
import inspect
import os
import pickle
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually
from tiflow.client.jobs import trust
from tiflow.errors import FailedPrecondition, PermissionDenied, RemoteError
from tiflow.rpc.api.published import Publish
from tiflow.spec.published import Author, ValueBatch

REFUSAL = "os.makedirs.*pickles=True"
APP = """
import dataclasses, tiflow

@dataclasses.dataclass
class Order:
    total: int

@tiflow.task
def order():
    return Order(7)
"""


class Ada:
    """The jobs of a submitter of one project. Loading their values creates a directory for the loading process."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory, self.admin = cluster, directory, cluster.client()
        self.token = self.admin.tokens.create("ada", "submitter", projects=["default"])
        path = str(directory / "marker")

        class Marking:
            def __reduce__(self) -> tuple[Any, ...]:
                return os.makedirs, (path, 0o777, True)

        def make(*_: object, size: int = 0) -> Any:
            return Marking(), bytes(size)

        def fail() -> None:
            raise ValueError("sold out", Marking())

        def talk() -> None:
            tiflow.task(make).submit().result()
            tiflow.publish("news", Marking())
            while True:
                tiflow.request("question").result().reply(Marking())

        with cluster.client(token=self.token):
            task = tiflow.task(make)
            self.jobs = {
                "call": task.start(Marking()),
                "large": task.start(size=1 << 20),
                "map": task.start_map(range(2)),
                "failed": tiflow.task(fail).start(),
                "standard": tiflow.task(lambda: (date(2030, 1, 2), Decimal("1.10"))).start(),
                **{f"small-{number}": task.start() for number in range(8)},
            }
            for job in self.jobs.values():
                job.wait(60)
            self.jobs["workflow"] = tiflow.workflow(talk).start()
            self.jobs["workflow"].get("news", 60)

    def seen_by(self, client: tiflow.Client) -> dict[str, tiflow.Job]:
        return {name: client.job(job.id) for name, job in self.jobs.items()}


@pytest.fixture(scope="module")
def ada(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ada]:
    with Cluster(masters=1, executors=1, slots=2) as cluster:
        yield Ada(cluster, tmp_path_factory.mktemp("ada"))


@pytest.fixture
def loaded(monkeypatch: pytest.MonkeyPatch, ada: Ada) -> list[str]:
    """Records each time that this process loads a value of Ada."""
    found, makedirs = list[str](), os.makedirs

    def record(path: Any, *args: Any, **kwargs: Any) -> None:
        if path == str(ada.directory / "marker"):
            found.append(path)
        makedirs(path, *args, **kwargs)

    monkeypatch.setattr(os, "makedirs", record)
    return found


async def awaited(job: tiflow.Job) -> Any:
    return await job


#: by the name of a method, followed by a variant
READERS: dict[str, Callable[..., Any]] = {
    "result": lambda jobs, **given: jobs["call"].result(**given),
    "result large": lambda jobs, **given: jobs["large"].result(**given),
    "result map": lambda jobs, **given: jobs["map"].result(**given),
    "results": lambda jobs, **given: list(jobs["map"].results(**given)),
    "arguments": lambda jobs, **given: jobs["call"].arguments(**given),
    "step_result": lambda jobs, **given: jobs["workflow"].step_result(1, **given),
    "get": lambda jobs, **given: jobs["workflow"].get("news", **given),
    "aget": lambda jobs, **given: asyncio.run(jobs["workflow"].aget("news", **given)),
    "follow": lambda jobs, **given: next(jobs["workflow"].follow("news", **given)),
    "ask": lambda jobs, **given: jobs["workflow"].ask("question", **given),
    "aask": lambda jobs, **given: asyncio.run(jobs["workflow"].aask("question", **given)),
    "gather": lambda jobs, **given: tiflow.gather([jobs[f"small-{number}"] for number in range(8)], **given),
    "as_completed": lambda jobs, **given: next(tiflow.as_completed([jobs["call"]])).result(**given),
    "__await__": lambda jobs: asyncio.run(awaited(jobs["call"])),
}


def test_each_method_that_returns_a_value_is_a_reader():
    for name, method in inspect.getmembers(tiflow.Job, inspect.isfunction):
        signature = inspect.signature(method)
        returned = str(signature.return_annotation)
        if name[0] != "_" and name != "step_arguments" and ("Any" in returned or "R_co" in returned):  # that is JSON
            assert name in READERS
            assert "pickles" in signature.parameters


@pytest.mark.parametrize("name", READERS)
def test_only_a_reader_with_no_more_rights_or_with_consent_loads_the_value(ada: Ada, loaded: list[str], name: str):
    read, jobs = READERS[name], ada.seen_by(ada.admin)
    with pytest.raises(PermissionDenied, match=REFUSAL):
        read(jobs)
    with suppress(FailedPrecondition, PermissionDenied, tiflow.TaskFailed):  # there is no JSON copy
        read(ada.seen_by(ada.cluster.client(pickles=False)))
    assert not loaded

    for client in (ada.cluster.client(token=ada.token), ada.cluster.client(pickles=True)):
        read(ada.seen_by(client))
        assert loaded
        loaded.clear()
    if name != "__await__":
        read(jobs, pickles=True)
        assert loaded


def test_a_large_value_of_a_trusted_author_skips_the_slow_allow_list(ada: Ada, monkeypatch: pytest.MonkeyPatch):
    large = tuple(range(50_000))
    with ada.cluster.client():
        job = ada.admin.job(tiflow.task(len).start(large).id)
    monkeypatch.setattr(trust, "loads_listed", listed := Mock())

    assert job.arguments() == ((large,), {})
    assert not listed.called


def test_standard_values_and_the_text_of_an_exception_arrive(ada: Ada, loaded: list[str]):
    jobs = ada.seen_by(ada.admin)
    assert jobs["standard"].result() == (date(2030, 1, 2), Decimal("1.10"))
    assert jobs["standard"].result(pickles=False) == ["2030-01-02", "1.10"]
    with pytest.raises(RemoteError, match=f"ValueError.*sold out.*{REFUSAL}"):
        jobs["failed"].result()
    assert not loaded


def test_a_lesser_user_cannot_publish_for_the_job_of_an_administrator(ada: Ada):
    with ada.cluster.client():
        job = tiflow.task(lambda: time.sleep(600)).start()
    task = eventually(lambda: [one for one in ada.admin.admin.executor_tasks("e1") if one.job_id == job.id])[0]
    request = Publish(ValueBatch(Author(job.id, 1, "", task.placement), 1, (("news", b"forged"),)))

    with pytest.raises(PermissionDenied, match="whose author has more rights"):
        ada.cluster.client(token=ada.token).services.masters.call(request)
    job.cancel()


def test_a_task_reads_with_the_rights_of_its_author(ada: Ada):
    id = ada.jobs["call"].id
    read = tiflow.task(lambda: len(tiflow.job(id).result()))
    with ada.cluster.client(token=ada.token):
        assert read.start().result(60) == 2
    with ada.cluster.client(), pytest.raises(PermissionDenied, match=REFUSAL):
        read.start().result(60)


def test_a_job_that_receives_a_lesser_value_is_lesser_too(ada: Ada, loaded: list[str]):
    relay = tiflow.task(lambda _: pickle.PickleError("relayed"))
    with ada.cluster.client() as client:
        source = client.job(ada.jobs["call"].id)
        assert isinstance(relay.start(None).result(60), pickle.PickleError)
        for start in (relay.start, relay.submit, tiflow.workflow(relay.function).start):
            with pytest.raises(PermissionDenied, match=r"PickleError.*pickles=True"):
                start(source).result(60)
    assert not loaded


def test_a_caller_reads_the_results_of_its_app_and_an_administrator_does_not(ada: Ada, monkeypatch):
    root = ada.directory / "shop"
    root.mkdir()
    (root / "lesser_shop.py").write_text(APP)
    (root / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["lesser_shop"]')
    monkeypatch.syspath_prepend(root)
    ada.cluster.client(token=ada.token).apps.deploy(root)

    web = ada.cluster.client(token=ada.admin.tokens.create("web", "caller", projects=["default"]))
    assert web.function("shop/order").start().result(60).total == 7
    order = ada.admin.function("shop/order")
    for _ in range(2):  # the second result comes through the stream of the start
        with pytest.raises(PermissionDenied, match=r"lesser_shop\.Order.*pickles=True"):
            order.start().result(60)
