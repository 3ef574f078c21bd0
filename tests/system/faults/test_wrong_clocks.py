"""Wrong clocks are shown, and do no lasting harm."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest

from tests.support.calls import start_command
from tests.support.clocks import WrongClocks
from tests.support.cluster import Cluster, eventually
from tiflow.errors import Unavailable
from tiflow.master.replica.clock_skew import Clocks, correction_ms
from tiflow.types import MasterInfo

NewCluster = Callable[..., Cluster]


def every_second(cluster: Cluster) -> Callable[[], list[str]]:
    """Create a schedule. Return a function that lists the ids of its runs, which contain their times."""
    file, client = cluster.directory / "job.toml", cluster.client()
    file.write_text('argv = ["true"]')
    cluster.cli("deploy", "--id", "t", "--cron", "* * * * * *", str(file), check=True)
    return lambda: [run.id for run in client.schedules.get("t").runs]


def id_at(ahead_s: float) -> str:
    return time.strftime("t-%Y%m%dT%H%M%SZ", time.gmtime(time.time() + ahead_s))


def wait_for_a_timely_run(runs: Callable[[], list[str]]) -> None:
    now = id_at(0)
    eventually(lambda: any(now < run < id_at(1) for run in runs()))


def test_a_cluster_that_formed_two_days_ahead_works_after_the_correction(new_cluster: NewCluster, tmp_path: Path):
    clocks = WrongClocks(tmp_path, "m1")
    clocks.set(2 * 86_400, "m1")
    cluster = new_cluster(masters=1, executors=1, patches=clocks.patches)
    runs = every_second(cluster)
    eventually(runs)

    clocks.set(0, "m1")

    assert start_command(cluster.client(), ["true"]).wait(timeout=30).state == "succeeded"
    wait_for_a_timely_run(runs)
    cluster.restart("m1")
    with cluster.client().executor() as pool:
        assert pool.submit(abs, -1).result(30) == 1


def test_a_leader_whose_clock_jumps_fires_nothing_and_resigns(new_cluster: NewCluster, tmp_path: Path):
    clocks = WrongClocks(tmp_path, "m1", "m2", "m3", "e1")
    cluster = new_cluster(executors=1, patches=clocks.patches)
    runs = every_second(cluster)
    eventually(lambda: [len(one.master_clocks_ms) for one in cluster.status().values()] == [2, 2, 2])
    wrong = cluster.wait_leader()

    clocks.set(3_600.5, wrong)
    clocks.set(-7.5, "e1")

    cluster.wait_leader(other_than=wrong)
    wait_for_a_timely_run(runs)
    assert max(runs()) < id_at(1)
    warnings = (f"the clock of master {wrong} is 3600.", "the clock of executor e1 is 7.")
    eventually(lambda: all(map(cluster.cli("raft", "status").stderr.count, warnings)))
    lines = [line for line in cluster.get(wrong).splitlines() if line.startswith("tiflow_clock_offset")]
    assert [round(float(line.split()[-1]), -1) for line in lines if '"master"' in line] == [-3_600, -3_600]


def start_waiting(cluster: Cluster, job_id: str, **options: str) -> None:
    """Start a job that waits, because the cluster has no executor."""
    start_command(cluster.client(), ["true"], id=job_id, **options)


def failed_jobs(cluster: Cluster) -> set[str]:
    """Return the ids of the waiting jobs that have failed, once the leader has run the timers that are due."""
    last = start_command(cluster.client(), ["true"], expires=0.001)
    last.wait(timeout=60)
    last.delete()
    return {info.id for info in cluster.client().jobs() if info.state == "failed"}


def test_a_single_master_counts_an_outage_wholly_and_once(new_cluster: NewCluster, tmp_path: Path):
    clocks = WrongClocks(tmp_path, "m1")
    cluster = new_cluster(masters=1, executors=0, patches=clocks.patches)
    start_waiting(cluster, "expires", expires="59m")
    start_waiting(cluster, "deadline", deadline="59m")
    start_waiting(cluster, "longer", deadline="70m")
    cluster.kill("m1")

    clocks.set(3_600, "m1")
    cluster.restart("m1")

    assert failed_jobs(cluster) == {"expires", "deadline"}
    start_waiting(cluster, "newer", deadline="2m")
    for _ in range(2):
        cluster.restart("m1")
        assert failed_jobs(cluster) == {"expires", "deadline"}


@pytest.mark.parametrize(("real_s", "failed"), [(0, set()), (3_600, {"older"})])
def test_an_outage_counts_once_a_second_master_confirms_it(
    new_cluster: NewCluster, tmp_path: Path, real_s: int, failed: set[str]
):
    clocks = WrongClocks(tmp_path, "m1", "m2", "m3")
    cluster = new_cluster(executors=0, patches=clocks.patches)
    start_waiting(cluster, "older", expires="30m")
    for name in cluster.masters:
        cluster.kill(name)

    clocks.set(3_600, "m1")
    cluster.restart("m1")
    cluster.restart("m2")
    cluster.wait_leader(within_s=60)
    start_waiting(cluster, "newer", expires="30m")
    assert failed_jobs(cluster) == set()

    clocks.set(real_s, "m3")
    cluster.restart("m3")
    eventually(lambda: any("outage_length_confirmed" in cluster.log(name) for name in cluster.masters), within_s=60)
    assert failed_jobs(cluster) == failed


def test_correcting_the_clocks_of_running_masters_is_no_outage(new_cluster: NewCluster, tmp_path: Path):
    clocks = WrongClocks(tmp_path, "m1", "m2", "m3")
    cluster = new_cluster(executors=0, patches=clocks.patches)
    start_waiting(cluster, "waiting", deadline="30m")
    leader = cluster.wait_leader()

    clocks.set(3_600, *(name for name in cluster.masters if name != leader))

    cluster.wait_leader(within_s=60, other_than=leader)
    assert failed_jobs(cluster) == set()


def test_only_a_majority_on_one_side_corrects_a_clock():
    cases = [[900], [0, 900], [-900, 900], [900, 5_000], [-5_000, -900], [400, 400]]
    assert [correction_ms(offsets, 3) for offsets in cases] == [0, 0, 0, 900, -900, 0]


async def test_a_leader_with_a_wrong_clock_uses_the_time_of_the_others_if_none_can_take_over():
    raft, channels = Mock(term=1, is_leader=True), Mock()
    channels.ask = AsyncMock(side_effect=lambda *_, **__: [MasterInfo(clock_at_ms=9_000_000, disk="low")])
    clocks = Clocks(Mock(now_ms=lambda: 1_000), raft, "m1", ["m2", "m3"], channels)

    await clocks.compare()

    assert (clocks.is_trusted(), round(clocks.now_ms(), -5), raft.transfer.called) == (True, 9_000_000, False)


@pytest.mark.parametrize(
    ("others_s", "is_trusted"),
    [
        ((None, None), False),
        ((-86_400, None), False),
        ((-5, None), True),
        ((86_400, None), True),
        ((-86_400, 0), True),
    ],
)
async def test_timers_wait_until_a_majority_of_the_clocks_has_reached_the_time(
    others_s: tuple[int | None, ...], is_trusted: bool
):
    async def ask(address: str, *_, **__):
        offset_s = others_s[int(address)]
        if offset_s is None:
            raise Unavailable("it is down")
        return [MasterInfo(clock_at_ms=10**12 + 1_000 * offset_s)]

    clocks = Clocks(Mock(now_ms=lambda: 10**12), Mock(term=1, is_leader=False), "2", ["0", "1"], Mock(ask=ask))
    with patch("tiflow.master.replica.clock_skew.time", Mock(monotonic=lambda: 0.0)):
        await clocks.compare()

        assert clocks.is_trusted() is is_trusted


async def test_clocks_are_read_rarely_until_one_jumps(monkeypatch):
    own, channels, rounds = Mock(), Mock(), Mock(return_value=0)
    own.now_ms = lambda: 0 if rounds.call_count < 12 else 60_000
    read_in_rounds = asyncio.Queue()

    async def ask(*_, **__):
        read_in_rounds.put_nowait(rounds.call_count)
        return [MasterInfo(clock_at_ms=0)]

    channels.ask = ask
    monkeypatch.setattr("tiflow.master.replica.clock_skew.until_round_s", rounds)
    monkeypatch.setattr("tiflow.master.replica.clock_skew.time", Mock(monotonic=lambda: 0.0))
    running = asyncio.create_task(Clocks(own, Mock(term=1, is_leader=True), "m1", ["m2"], channels).run())

    found = [await read_in_rounds.get() for _ in range(5)]

    running.cancel()
    assert found == [0, 5, 10, 12, 13]
