"""Gangs with real processes: their members find each other, restart together, and never deadlock."""

import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import mkdtemp

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=2, slots=3) as cluster:
        yield cluster


def test_an_all_reduce_over_two_executors_survives_a_killed_executor(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=2, slots=2, master_config={"keepalive-ttl": "3s"})

    @tiflow.task(gang=True, retries=0)
    def all_reduce(value):
        me, env = tiflow.current(), os.environ
        assert (env["RANK"], env["WORLD_SIZE"]) == (str(me.rank), str(me.world_size))
        assert (env["LOCAL_RANK"], env["LOCAL_WORLD_SIZE"]) == ("0", "1")
        address = env["MASTER_ADDR"], int(env["MASTER_PORT"])
        if me.rank == 0:
            with socket.create_server(address) as server:
                peers = [server.accept()[0] for _ in range(me.world_size - 1)]
            total = value + sum(peer.recv(1)[0] for peer in peers)
            for peer in peers:
                peer.send(bytes([total]))
        else:
            while (leader := socket.socket()).connect_ex(address):
                time.sleep(0.01)
            peers = [leader]
            leader.send(bytes([value]))
            total = leader.recv(1)[0]
        (tmp_path / f"{me.attempt}-{me.rank}").touch()
        if me.attempt == 1:
            peers[0].recv(1)  # returns when that peer has died
            raise ConnectionError("a peer has disappeared")
        return total, me.attempt

    with cluster.client():
        job = all_reduce.start_map([1, 2, 4, 8])
        eventually(lambda: len(list(tmp_path.glob("1-*"))) == 4)
        (victim,) = [task.executor for task in job.tasks() if task.index == 0]
        cluster.kill_host(victim)
        cluster.add_executor("e3")

        assert job.result(120) == [(15, 2)] * 4, "the crashes of the peers were not charged to retries"


def test_a_failed_member_restarts_the_others_after_they_have_ended(cluster: Cluster, tmp_path: Path):
    """Rank 0 succeeds, rank 1 fails, and rank 2 runs until it is stopped, and takes its time to end."""
    record = tmp_path / "record"
    script = """
        if [ $TIFLOW_ATTEMPT = 2 ]; then echo started >> record; exit; fi
        case $RANK in
            0) touch done ;;
            1) until [ -e done -a -e ready ]; do sleep 0.05; done; exit 1 ;;
            2) trap 'sleep 0.5; echo stopped >> record; exit' TERM; touch ready; while :; do sleep 0.05; done ;;
        esac
    """
    job = start_command(
        cluster.client(), ["sh", "-c", script], count=3, gang=True, cwd=tmp_path, retries=1, backoff=0
    )

    job.result(120)

    assert record.read_text().split() == ["stopped", "started", "started", "started"]


def test_a_failed_gang_points_at_the_member_that_broke_it(new_cluster):
    cluster = new_cluster(masters=1, executors=2, slots=3, master_config={"keepalive-ttl": "3s"})
    client = cluster.client()
    cluster.kill_host("e2")
    eventually(lambda: client.admin.executors(state=["gone"]))
    script = "test $RANK = 1 && exit 3; sleep 600"

    job = start_command(client, ["sh", "-c", script], count=3, gang=True, retries=1, backoff=0)
    job.wait(120)

    assert f"tiflow job logs {job.id} --task 1" in cluster.cli("job", "get", job.id).stderr
    assert list(job.logs(2, attempt=1)) == []  # e2 has never run it, so no output is lost


def test_a_workflow_is_told_how_to_start_a_gang_and_that_starts_it_once(cluster: Cluster, tmp_path: Path):
    @tiflow.task(gang=True)
    def member(value):
        mkdtemp(dir=tmp_path)
        return value * tiflow.current().world_size

    @tiflow.task(retries=1, backoff=0)
    def run_gang(values):
        key = tiflow.current().key
        try:
            job = member.options(id=key).start_map(values)
        except tiflow.errors.AlreadyExists:
            job = tiflow.connect().job(key)
        results = job.result()
        assert tiflow.current().attempt == 2
        return results

    @tiflow.workflow
    def flow(method):
        if method:
            return getattr(member, method)([1, 2])
        return run_gang.submit([1, 2]).result()

    with cluster.client():
        for method in ("map", "start_map"):
            with pytest.raises(tiflow.TiflowError, match="an ordinary task that starts the gang"):
                flow.start(method).result(60)
        assert flow.start("").result(60) == [2, 4]
    assert len(list(tmp_path.iterdir())) == 2


def test_two_gangs_of_three_tasks_do_not_deadlock_on_four_slots(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=4, executor_config={"resources": {"cpu": 4}})
    client = cluster.client()
    fill = start_command(
        client, ["sh", "-c", "touch full; until [ -e go ]; do sleep 0.05; done"], cpu=4, cwd=tmp_path
    )
    eventually((tmp_path / "full").exists)
    meet = "touch $0-$RANK; until [ -e $0-0 -a -e $0-1 -a -e $0-2 ]; do sleep 0.05; done"
    gangs = [
        start_command(client, ["sh", "-c", meet, name], count=3, cpu=1, gang=True, cwd=tmp_path) for name in "ab"
    ]

    (tmp_path / "go").touch()

    tiflow.gather([fill, *gangs], 120)
    assert {task.attempt for job in gangs for task in job.tasks()} == {1}


def test_members_wait_for_an_executor_that_is_not_ready_also_across_a_failover(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=3, executors=2, master_config={"keepalive-ttl": "60s"})
    client = cluster.client()
    cluster.pause("e2")
    job = start_command(client, ["sh", "-c", "echo $MASTER_PORT > $RANK"], count=2, gang=True, cwd=tmp_path)
    eventually(lambda: "waits for the other executors of the gang" in cluster.cli("job", "get", job.id).stdout)
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    assert not list(tmp_path.iterdir())

    cluster.resume("e2")

    job.result(120)
    assert int((tmp_path / "0").read_text()) == int((tmp_path / "1").read_text())
