"""What makes single tasks fast, checked by counts and by order instead of by time."""

import gc
import os
import time
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tiflow.base import ids
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.channel import ReplyStream
from tiflow.security.task_tokens_and_tickets import claim_of


@pytest.mark.tier(2)
def test_a_job_of_one_task_needs_two_entries_and_its_client_finds_the_leader(cluster: Cluster):
    leader = cluster.wait_leader()
    status = cluster.status()
    addresses = [status[name].address for name in sorted(status, key=leader.__eq__)]
    with tiflow.connect(addresses) as client:
        for number in range(50):
            assert list(start_map(client, "operator:neg", [number]).results()) == [-number]

        assert cluster.status()[leader].last_index - status[leader].last_index < 50 * 2.5
        eventually(lambda: client.services.masters.call(RaftStatus())[0].role == "leader")


@pytest.mark.tier(2)
def test_streams_that_are_not_read_to_their_end_are_freed(cluster: Cluster):
    def calls() -> int:
        gc.collect()
        return sum(type(one) is ReplyStream for one in gc.get_objects())

    job, before = start_map(cluster.client(), "operator:neg", [1]), calls()
    for _ in range(30):
        next(job.results())

    eventually(lambda: calls() - before < 10)


def test_a_generated_id_that_is_taken_is_replaced(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    generated = iter(["same", "same", "other"])
    monkeypatch.setattr(ids, "new_id", lambda *_: next(generated))

    assert [start_command(cluster.client(), ["true"]).id for _ in range(2)] == ["same", "other"]


@pytest.mark.tier(2)
def test_short_calls_of_different_callers_stay_apart_around_a_cancel_and_a_crash(cluster: Cluster, tmp_path: Path):
    def call(what: str) -> tuple[str, str, int, str]:
        own = tiflow.current()
        print(own.job_id)
        if what == "crash":
            os._exit(3)
        if what == "hang":
            (tmp_path / "hangs").touch()
            time.sleep(600)
        return own.job_id, own.key, own.fence, Path(os.environ["TIFLOW_TOKEN_FILE"]).read_text()

    admin, task = cluster.client(token=cluster.admin_token()), tiflow.task(call)
    tokens = [admin.tokens.create(name, "submitter", projects=["tenant"]) for name in ("ann", "bob")]
    with tiflow.connect(cluster.master_addrs) as client:
        for _ in range(8):  # the leader learns that the function is short
            task.start("").result()
        blockers = [start_command(client, ["sleep", "600"]) for _ in cluster.executors]
        eventually(lambda: all(task.state == "running" for job in blockers for task in job.tasks()))
        whats, jobs = ["", "", "crash", "", "hang", "", "", ""] + [""] * 8, []
        for token, part in zip(tokens, (whats[:4], whats[4:]), strict=True):
            with tiflow.connect(cluster.master_addrs, token=token):
                jobs += [client.job(task.start(what).id) for what in part]
        for blocker in blockers:
            blocker.cancel()
        eventually((tmp_path / "hangs").exists)
        jobs[4].cancel()

        states = [job.wait().state for job in jobs]
        assert states == [{"crash": "failed", "hang": "canceled", "": "succeeded"}[what] for what in whats]
        keys = set()
        for what, job in zip(whats, jobs, strict=True):
            name = job.id.rpartition("/")[2]
            assert b"".join(chunk.data for chunk in job.logs(stream="stdout")) == f"{name}\n".encode()
            if not what:
                job_id, key, fence, token = job.result()
                assert (job_id, claim_of(token)) == (name, (fence, 0, 1))
                keys.add(key)
        assert len(keys) == whats.count("")
