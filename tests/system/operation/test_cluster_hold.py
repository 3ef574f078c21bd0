"""`tiflow cluster hold`: tasks survive a stop of all masters, and never run twice."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGTERM

from tests.support.calls import start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.work import marks
from tests.system.storage.recovery import move

WORK = Path(marks.__file__).parent
TTL_S = 3
CONFIG = {"keepalive-ttl": f"{TTL_S}s"}


def test_jobs_keep_running_while_one_master_becomes_three(new_cluster: Callable[..., Cluster], tmp_path: Path):
    one = new_cluster(masters=1, executors=1, slots=4, master_config=CONFIG)
    three = Cluster(masters=3, executors=0, master_config=CONFIG)
    held = one.cli("cluster", "hold", "10m", "--new-masters", three.master_addrs, "--json", check=True)
    assert 500 < json.loads(held.stdout)["left_s"] <= 600
    file, gate = tmp_path / "marks", tmp_path / "gate"
    start_map(one.client(), "marks:gated", [str(gate)], path=WORK, id="ends")
    start_map(one.client(), "marks:hold", [[str(file), 600]], path=WORK)
    eventually(lambda: one.client().job("ends").info().running and marks.read(file))
    (before,) = one.client().admin.executors()

    one.kill("m1", SIGTERM)
    stopped_s = time.monotonic()
    gate.touch()
    move(one, three, ["m1"])
    eventually(lambda: marks.read(file)[-1]["at"] > stopped_s + TTL_S + 1, every_s=0.3)
    new_cluster(prepared=three)

    client = three.client()
    assert client.job("ends").wait(timeout=60).state == "succeeded"
    assert client.admin.executors()[0].incarnation == before.incarnation
    assert len({mark["pid"] for mark in marks.read(file)}) == 1
    assert "executors keep their tasks" in three.cli("status", "-o", "wide").stdout

    one.kill("e1")  # its crash report does not wait for the hold
    eventually(lambda: client.admin.executors()[0].state != "alive")


def test_the_task_of_an_executor_that_is_cut_off_moves_only_after_the_hold(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    """The executor is told a wrong address of the new master. It runs its task until its lease ends."""
    foreign = new_cluster(masters=1, executors=0)
    old, file, hold_s = new_cluster(masters=1, executors=1, master_config=CONFIG), tmp_path / "marks", 8
    start_map(old.client(), "marks:hold", [[str(file), 600]], path=WORK)
    eventually(lambda: marks.read(file))
    began_s = time.monotonic()
    assert not old.client().admin.hold(hold_s, new_masters=foreign.master_addrs).unconfirmed
    old.kill("m1")
    killed_s = time.monotonic()

    new = Cluster(masters=1, executors=0, master_config=CONFIG)
    move(old, new, ["m1"])
    started_s = time.monotonic()
    new_cluster(prepared=new).add_executor("e2")
    assert "e1" in leader_overview(new.client()).hold.unconfirmed

    moved_s = eventually(lambda: [one["at"] for one in marks.read(file) if one["attempt"] > 1], 30, 0.3)[0]
    assert began_s + TTL_S < max(one["at"] for one in marks.read(file) if one["attempt"] == 1) < moved_s
    assert moved_s > started_s + hold_s - (killed_s - began_s), "time without a leader is not counted"
    assert leader_overview(new.client()).hold is None
    assert old.wait_exit("e1") == 5, "the other cluster refuses it"
    new.kill_host("e2")
