"""The procedures of docs/operate/runbooks.md."""

import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import EARLY, Cluster, eventually
from tests.system.storage.recovery import move
from tiflow.master.backups import backup_file
from tiflow.sched.state.cluster import FORMAT

NEWER = f"{EARLY}from tiflow.sched.state import cluster; cluster.FORMAT = {FORMAT + 1}"
#: Makes uids independent of the clock, so that they repeat after a restore, as they can if a clock is set back.
REPEATING_UIDS = "from tiflow.spec import idempotency_keys; idempotency_keys.FIRST_FENCE_MAX = 0"
KEPT = list(range(30))


def stop_all(cluster: Cluster, sig: signal.Signals = signal.SIGTERM) -> None:
    for name in (*cluster.executors, *cluster.masters):
        if cluster.running(name):
            cluster.kill(name, sig)


def format_of(cluster: Cluster, name: str) -> int:
    line = next(line for line in cluster.get(name).splitlines() if line.startswith("tiflow_format "))
    return int(float(line.split()[1]))


@pytest.mark.tier(3)
def test_one_master_grows_to_three(new_cluster: Callable[..., Cluster], tmp_path: Path):
    one, three = new_cluster(masters=1, executors=1), Cluster(masters=3, executors=0)
    data_dir, packed, old = one.data_dir("m1"), tmp_path / "move", Path(f"{one.data_dir('m1')}.old")

    def grow(directory: Path = data_dir, name: str = "m1") -> tuple[int, str]:
        where = ["--data-dir", str(directory), "--advertise-addr", three.addresses[name]]
        done = one.cli("cluster", "restore", str(packed), "--grow", *where, "--peers", three.master_addrs)
        return done.returncode, done.stdout + done.stderr

    ended = start_map(one.client(), "operator:neg", KEPT, id="ended")
    assert ended.wait(timeout=60).state == "succeeded"
    one.client().secrets.put("default/word", "kept")
    assert "in use by another master" in grow()[1]
    assert not packed.exists()

    one.kill("m1", signal.SIGTERM)
    old.mkdir()
    assert "already exists" in grow()[1]
    old.rmdir()
    one.restart("m1")
    one.wait_leader()
    waiting = start_command(one.client(), ["sleep", "600"], count=3, id="waiting")
    one.client().job("waiting").pause()
    before = one.client().job("waiting").info()
    stop_all(one)
    assert "is outdated" in grow()[1], "the first backup lacks a job"
    shutil.rmtree(packed)

    code, output = grow()
    assert (code, "use no TLS" in output, "a new admin-token" in output) == (0, True, True)
    assert "already belongs to these peers" in grow()[1]
    assert grow(name="m2")[0] == 4, "the directory belongs to m1"
    assert (old / "raft/identity.json").exists()
    assert not packed.stat().st_mode & 0o077, "it contains keys"
    shutil.copytree(data_dir, three.data_dir("m1"), dirs_exist_ok=True)
    for name in ("m2", "m3"):
        assert grow(three.data_dir(name), name)[0] == 0
    with three:
        client = three.client()
        assert list(client.job("ended").results(ordered=True)) == [-i for i in KEPT]
        assert "ok" in three.cli("secret", "list").stdout.split()
        after = client.job("waiting").info()
        assert (after.uid, after.state in ("pausing", "paused")) == (before.uid, True)
        three.add_executor("e9")
        three.kill(three.wait_leader())
        assert start_command(client, ["true"]).wait(timeout=60).state == "succeeded"
        assert waiting.uid == client.job("waiting").cancel().uid


@pytest.mark.tier(3)
def test_three_masters_move_to_new_addresses(new_cluster: Callable[..., Cluster]):
    old = new_cluster(masters=3, executors=0)
    leader = old.wait_leader()
    behind = next(name for name in old.masters if name != leader)
    old.kill(behind)
    for number in range(20):
        start_command(old.client(), ["true"], id=f"job-{number}")
    stop_all(old, signal.SIGKILL)
    ahead = next(name for name in old.masters if name not in (leader, behind))

    new = Cluster(masters=3, executors=1)
    move(old, new, [behind, ahead])
    with new:
        jobs = {f"job-{number}": new.client().job(f"job-{number}").wait(timeout=60).state for number in range(20)}
        assert set(jobs.values()) == {"succeeded"}
        assert all(status.term > 1 for status in new.status().values())


def test_a_backup_of_a_minority_is_restored_only_with_allow_loss(new_cluster: Callable[..., Cluster], tmp_path: Path):
    old = new_cluster(masters=3, executors=0)
    start_command(old.client(), ["true"], id="j")
    eventually(lambda: len({status.applied_index for status in old.status().values()}) == 1)
    stop_all(old, signal.SIGKILL)
    file = str(tmp_path / "backup")
    old.cli("cluster", "backup", "--offline", str(old.data_dir("m2")), file, check=True)

    def restore(*options: str) -> object:
        where = ["--data-dir", str(tmp_path / "new"), "--advertise-addr", "127.0.0.1:1"]
        return old.cli("cluster", "restore", file, *where, *options)

    refused = restore()
    assert (refused.returncode, "--allow-loss" in refused.stderr) == (5, True)
    assert restore("--allow-loss").returncode == 0
    assert restore("--allow-loss").returncode == 4  # existing data is never overwritten


def test_clusters_and_restores_neither_see_nor_delete_the_data_of_each_other(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    config = {"results": {"store": f"file://{tmp_path}/store"}}
    patches = {"m1": REPEATING_UIDS}
    cluster = new_cluster(masters=1, executors=1, master_config=config, executor_config=config, patches=patches)
    master, address = cluster.data_dir("m1"), cluster.addresses["m1"]

    def run(name: str, count: int) -> dict[str, int]:
        """Submit jobs before the executor is back, so that their uids follow each other. Return them."""
        script = f"echo >>{tmp_path}/runs; echo {name} >&2; touch {name}.txt; yes {name} | head -300"
        client = cluster.client()
        jobs = [
            start_command(client, ["sh", "-c", script], id=f"{name}-{number}", outputs=["*.txt"], result="stdout")
            for number in range(count)
        ]
        if not cluster.running("e1"):
            cluster.restart("e1")
        return {job.id: job.wait(timeout=60).uid for job in jobs}

    def check(*jobs: str) -> None:
        client, runs = cluster.client(), (tmp_path / "runs").read_text()
        for job in jobs:
            name = job.partition("-")[0]
            assert [file.name for file in client.job(job).files()] == [f"{name}.txt"]
            assert b"".join(part.data for part in client.job(job).logs(stream="stderr")) == f"{name}\n".encode()
            assert [result.split()[0] for result in client.job(job).results()] == [name]
        assert (tmp_path / "runs").read_text() == runs

    def replace_master(old: str, prepare: Callable[[], object]) -> None:
        stop_all(cluster)
        master.rename(tmp_path / old)
        prepare()
        cluster.restart("m1")
        cluster.wait_leader()

    def restore() -> None:
        backup_file.restore([tmp_path / "backup"], master / "raft", name=address, members=(address,))

    saved = run("saved", 1)
    cluster.cli("cluster", "backup", str(tmp_path / "backup"), check=True)
    later = run("later", 8)

    for name, prepare in (("first", restore), ("second", restore), ("empty", lambda: None)):
        replace_master(f"before-{name}", prepare)
        own = run(name, 8 if prepare is restore else 16)
        assert set(own.values()) & set(later.values())
        check(*own, *(saved if prepare is restore else ()))
    for job in own:
        cluster.client().job(job).delete()
    eventually(lambda: not any(path.name.isdigit() for path in cluster.data_dir("e1").glob("results/*")))

    replace_master("empty", lambda: (tmp_path / "before-first").rename(master))
    check(*run("back", 1), *saved, *later)


def test_a_dead_master_is_replaced_at_its_address(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=3, executors=1)
    job = start_map(cluster.client(), "operator:neg", KEPT, id="before")
    job.wait(timeout=60)
    dead = cluster.wait_leader()
    cluster.kill(dead)
    shutil.rmtree(cluster.data_dir(dead))
    cluster.wait_leader()

    cluster.restart(dead)

    def caught_up() -> bool:
        statuses = cluster.status().values()
        roles = sorted(status.role for status in statuses)
        return roles == ["follower", "follower", "leader"] and not any(status.learner for status in statuses)

    eventually(caught_up, within_s=20)
    cluster.kill(cluster.wait_leader())
    cluster.wait_leader(within_s=20)
    assert list(cluster.client().job("before").results(ordered=True)) == [-i for i in KEPT]
    assert start_command(cluster.client(), ["true"]).wait(timeout=60).state == "succeeded"


@pytest.mark.tier(3)
def test_a_rolling_upgrade_can_be_finalized_automatically(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=3, executors=1, master_config={"raft": {"finalize-after": "0s"}})
    for name in ("m1", "m2"):
        cluster.patch(name, NEWER)
        cluster.kill(name, signal.SIGTERM)
        cluster.restart(name)
        cluster.wait_leader()
    assert start_command(cluster.client(), ["true"]).wait(timeout=60).state == "succeeded"
    eventually(lambda: [format_of(cluster, name) for name in cluster.masters] == [FORMAT] * 3, retry=(OSError,))

    cluster.patch("m3", NEWER)
    cluster.kill("m3", signal.SIGTERM)
    cluster.restart("m3")

    eventually(lambda: [format_of(cluster, name) for name in cluster.masters] == [FORMAT + 1] * 3, retry=(OSError,))
    cluster.patch("m3", "")
    cluster.kill("m3", signal.SIGTERM)
    cluster.restart("m3")
    assert cluster.wait_exit("m3") == 5
    assert "upgrade it" in cluster.log("m3")
    assert start_command(cluster.client(), ["true"]).wait(timeout=60).state == "succeeded"
