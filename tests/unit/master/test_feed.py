"""The event stream: a client that is cut off and changes masters has the same jobs, executors and grids as they."""

import asyncio
import sys
from io import BytesIO
from random import Random
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, run_state_machine_as_test
from msgspec import json

from tests.support.event_stream import cells, parse
from tests.unit.sched import test_machine
from tests.unit.sched.support import POLICY, Cluster
from tiflow.daemon.pacing import next_turn
from tiflow.master.events import change_reader, changes, feed
from tiflow.master.views.jobs import executor_info, job_info
from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.tasks import task_states
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    DeleteArchived,
    DeleteJob,
    ExpireExecutor,
    SetFormat,
    SetProject,
    SubmitJob,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import ArchivedJob, TaskState
from tiflow.security.principal import Principal
from tiflow.spec.model import Command, GroupSpec, JobSpec
from tiflow.web.engine import job_view

EXECUTOR_FIELDS = ("state", "running", "incarnation", "drain")


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each tick yields a part, at once."""
    monkeypatch.setattr(feed.Feed, "_next_tick", lambda _: asyncio.sleep(0))
    monkeypatch.setattr(feed, "COMMENT_S", 0)


def viewer(*projects: str) -> Principal:
    return Principal("user", "ada", "viewer", projects)


class Master:
    """A replica. To it, a change of the leader is only a delay of the log."""

    def __init__(self, log: list[bytes]) -> None:
        self.machine, self.log, self.applied = Machine(), log, 0
        self.archive: dict[str, State] = {}
        self.feed = feed.Feed(self.machine, self._archived, lambda: feed.Status("m1", None))
        self.machine.before_commit.append(self._before_commit)

    async def _archived(self, job_id: str) -> State | None:
        await asyncio.sleep(0)
        return self.archive.get(job_id)

    def _before_commit(self, draft: Any, _command: object) -> None:
        self.archive |= {job.id: draft.state.copy_of(job) for job in draft.pruned}
        for job in (*draft.deleted_jobs, *draft.deleted_archived):
            self.archive.pop(job.id, None)

    def apply(self, entries: int) -> None:
        for entry in self.log[self.applied :][:entries]:
            self.machine.apply(entry)
            self.applied += 1

    def lists(self) -> dict[str, Any]:
        state, found = self.machine.state, {}
        for one in state.executors.values():
            found[one.uid] = {name: getattr(executor_info(state, one, None, 0), name) for name in EXECUTOR_FIELDS}
        for id, its in (self.archive | dict.fromkeys(state.jobs, state)).items():
            found[f"job:{id}"] = json.decode(json.encode(job_view(job_info(its, its.jobs[id]))))
            for group in its.groups_of(its.jobs[id]):
                retries = its.retries.get((group.uid, group.name), {}).values()
                again = {index for row in retries for index in range(row.index, row.stop)}
                found[f"grid:{id}/{group.name}"] = "".join(
                    "7" if task.start in again else str(list(TaskState).index(task.state))
                    for task in task_states(its, group, 0, group.count)
                )
        return {key: value for key, value in found.items() if value}


def update(copy: dict[str, Any], event: dict[str, Any]) -> None:
    match event:
        case {"job": job}:
            assert copy.get(f"job:{job['id']}", {"revision": 0})["revision"] < job["revision"], "doubled"
            copy[f"job:{job['id']}"] = job
        case {"deleted_job": id}:
            copy.pop(f"job:{id}", None)
        case {"executor": one} | {"load": one}:
            copy[one["id"]] = copy.get(one["id"], {}) | {name: one[name] for name in EXECUTOR_FIELDS if name in one}
        case {"grid": {"job": id, "group": group, "total": total, "start": start, "cells": packed}}:
            old, new = copy.pop(f"grid:{id}/{group}", "").ljust(total), cells(packed, total)
            if total:
                copy[f"grid:{id}/{group}"] = (old[:start] + new + old[start + len(new) :])[:total]


async def follow(log: list[bytes], random: Random) -> None:
    masters, lists_at = [Master(log) for _ in range(3)], {0: {}}
    reference = Master(log)
    for _ in log:
        reference.apply(1)
        lists_at[reference.machine.state.revision] = reference.lists()
    topics = {"executors", *(key for lists in lists_at.values() for key in lists if ":" in key)}
    topics |= random.choice([set(), {"jobs"}])
    copy, cursor, has_forgotten = {}, 0, set()
    while cursor < max(lists_at):
        master, other = random.sample(masters, 2)
        stream = master.feed.subscribe(frozenset(topics), cursor, viewer())
        for left in reversed(range(random.randint(2, 8))):
            if other.applied > master.applied and random.random() < 0.05:
                master.machine.restore(b"".join(other.machine.snapshot()))
                master.applied, master.archive = other.applied, dict(other.archive)
                has_forgotten.add(master)
            reading = asyncio.ensure_future(anext(stream))
            for entries in random.choices([0, 0, 0, 0, 0, 1], k=random.choice([1, 1, 15])):  # also during a read
                master.apply(entries * random.choice([1, 1, 1, 5]))
                master.feed.changes.trim(0)
                await asyncio.sleep(0)
            part = await reading
            for message in parse(BytesIO(part if left else part[: random.randrange(len(part))])):
                cursor = int(message.get("id", cursor))
                if message["event"] == "reset":
                    assert master in has_forgotten, message
                    copy = dict(lists_at[cursor])
                for event in message["data"] if message["event"] == "changes" else ():
                    update(copy, event)
                assert copy == lists_at[cursor]
        await stream.aclose()
        assert master.feed.subscribers == 0


class Commands(test_machine.MachineTest):
    seed = 0
    state_is_consistent = None  # slow, and not the subject here

    @initialize(seed=st.integers())
    def choose_faults(self, seed: int) -> None:
        self.seed = seed

    def teardown(self) -> None:
        asyncio.run(follow(self.log, Random(self.seed)))


@pytest.mark.tier(2)
def test_the_copy_of_a_client_equals_the_state_after_each_message(monkeypatch: pytest.MonkeyPatch):
    for name, module in list(sys.modules.items()):
        if name.startswith("tiflow.") and "CHUNK_TASKS" in vars(module):
            monkeypatch.setattr(module, "CHUNK_TASKS", 6)  # the largest groups have two chunks
    monkeypatch.setattr("tiflow.sched.apply.tasks._CHUNK_MASK", 0b111111)
    monkeypatch.setattr(changes, "PERIOD_CHANGES", 6)
    monkeypatch.setattr(change_reader, "SLICE_S", -1)
    examples = test_machine.EXAMPLES or 25
    run_state_machine_as_test(Commands, settings=settings(test_machine.TestMachine.settings, max_examples=examples))


def first_message(master: Master, topic: str, after: int, projects: tuple[str, ...] = ()) -> dict[str, Any]:
    async def read() -> bytes:
        stream = master.feed.subscribe(frozenset([topic]), after, viewer(*projects))
        await anext(stream)
        return await anext(stream)

    master.apply(len(master.log))
    return next(parse(BytesIO(asyncio.run(read()))))


@pytest.mark.parametrize(
    ("module", "limit", "value", "after", "reason"),
    [
        (changes, "CHANGES_MAX", 2, 0, "only the changes after revision"),
        (changes, "KEPT_S", 100, 0, "only the changes after revision"),
        (change_reader, "BEHIND_BYTES_MAX", 1_000, 0, "KiB have changed"),
        (feed, "CATCH_UP_S", 0, 99, "has not reached revision 99"),
    ],
)
def test_beyond_a_bound_a_client_gets_a_reset(
    monkeypatch, module: Any, limit: str, value: int, after: int, reason: str
):
    monkeypatch.setattr(module, limit, value)
    master = Master((cluster := Cluster()).log)
    for number in range(1, 6):
        cluster.submit(f"j{number}")
        master.apply(1)
        master.feed.changes.trim(60 * number)

    reset = first_message(master, "jobs", after)

    assert (reset["event"], reset["id"], reason in reset["data"]["reason"]) == ("reset", "5", True)
    assert [event["job"]["id"] for event in first_message(master, "jobs", 4)["data"]] == ["j5"]


def test_only_changed_chunks_are_sent_and_forgotten_executors_are_deleted():
    master = Master((cluster := Cluster()).log)
    cluster.limit(executors_dead_max=1)
    job, old, new = cluster.submit(count=100_000), cluster.register("old"), cluster.register("new")
    cluster.apply(ExpireExecutor(old.uid, old.incarnation, ""))
    after = cluster.state.revision
    cluster.place(job, new, 0, 2)
    cluster.apply(ExpireExecutor(new.uid, new.incarnation, ""))

    assert [cells(one["grid"]["cells"], 3) for one in first_message(master, "grid:j/g", after)["data"]] == ["770"]
    assert {"deleted_executor": old.uid} in first_message(master, "executors", after)["data"]


def test_a_client_gets_only_the_jobs_and_deletions_of_its_projects():
    master = Master((cluster := Cluster()).log)
    for name in ("red", "blue"):
        cluster.apply(SetProject(name))
    group = GroupSpec("g", Command(("true",)), retry=POLICY)
    for id in ("blue:own", "blue:same", "red:gone", "red:same"):
        cluster.apply(SubmitJob(JobSpec(id, (group,), project=id.partition(":")[0]), id, cluster.now_ms))
        if id in ("blue:same", "red:gone"):
            cluster.replies(CancelJob(id), DeleteJob(id))

    def ids_for(*projects: str) -> list[str]:
        events = first_message(master, "jobs", 0, projects)["data"]
        return sorted(one["job"]["id"] if "job" in one else f"-{one['deleted_job']}" for one in events)

    assert ids_for("blue") == ["-same", "own"]
    assert ids_for("red") == ["-gone", "same"]
    assert ids_for() == ids_for("red", "blue") == ["-blue:same", "-red:gone", "blue:own", "red:same"]
    assert first_message(master, "grid:same/g", 0, ("blue",))["data"][0]["grid"]["total"] == 0
    assert first_message(master, "grid:same/g", 0, ("red",))["data"][0]["grid"]["total"] == 1
    for topic in ("grid:gone/g", "grid:red:gone/g", "job:red:same", "grid:red:same/g"):
        assert first_message(master, topic, 0, ("blue",))["data"] is None
    assert first_message(master, "job:same", 0)["data"] is None
    cluster.apply(SetFormat(FORMAT))
    after = cluster.state.revision
    cluster.apply(DeleteArchived(ArchivedJob("red:archived", 99, "succeeded")))
    assert first_message(master, "jobs", after, ("red",))["data"] == [{"deleted_job": "archived"}]
    assert first_message(master, "jobs", after, ("blue",))["data"] is None


def test_other_readers_do_not_wait_behind_all_subscribers():
    async def served_before_a_list() -> int:
        reader = change_reader.ChangeReader(Machine(), Master([])._archived)
        reads = [asyncio.create_task(reader.read(frozenset(["jobs"]), 0, viewer())) for _ in range(200)]
        await asyncio.sleep(0)
        await next_turn()
        served = sum(read.done() for read in reads)
        await asyncio.gather(*reads)
        return served

    assert asyncio.run(served_before_a_list()) < 100
