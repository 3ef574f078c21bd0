"""Futures and jobs among the arguments of calls."""

import pytest

from tests.unit.sched.support import Cluster, own
from tiflow.errors import NotFound, ResourceExhausted
from tiflow.sched.actions import archive, cancel_and_pause, inputs, maps
from tiflow.sched.actions.data import results
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Code, Outcome, Phase
from tiflow.sched.state.cluster import Project


def cluster_with(slots: int = 1, **bounds) -> Cluster:
    cluster = Cluster(**bounds)
    cluster.join(slots=slots)
    cluster.function()
    return cluster


def values_of(cluster: Cluster, uid: int) -> list[tuple[bytes, ...]]:
    return [row.outcome.values for row in inputs.inputs_of(cluster.state, uid)]


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize(("code", "phase"), [(Code.RAISED, Phase.SKIPPED), (Code.STOPPED, Phase.CANCELED)])
def test_an_unsuccessful_input_ends_a_chain_of_calls_but_not_a_call_that_only_waits(
    code: Code, phase: Phase, has_ended: bool
) -> None:
    cluster = cluster_with()
    source = cluster.start()
    values = (b"exception",)
    if code is Code.STOPPED:
        values = ()  # an exception would mean that its cleanup has failed
        cluster.run(cancel_and_pause.cancel, cluster.id_of(source))
    if has_ended:
        cluster.report(source, code, values=values)
    second = cluster.start("f", InputSource(source))
    third = cluster.start("f", InputSource(second), items=2)
    after = cluster.start("f", InputSource(source, is_only_awaited=True))
    if not has_ended:
        cluster.report(source, code, values=values)

    assert [cluster[uid].phase for uid in (second, third, after)] == [phase, phase, Phase.RUNNING]
    assert values_of(cluster, after) == [()]


def test_the_first_failed_argument_counts_and_a_retry_waits_for_the_retried_sources() -> None:
    cluster = cluster_with(slots=3)
    sources = [cluster.start() for _ in range(3)]
    uid = cluster.start("f", *map(InputSource, sources))
    cluster.report(sources[2], Code.RAISED, message="later argument")
    cluster.report(sources[1], Code.CRASHED, message="earlier argument")
    cluster.report(sources[0], values=(b"kept",))
    assert (cluster[uid].outcome.caused_by, cluster[uid].outcome.message) == (Code.CRASHED, "earlier argument")

    cluster.run(archive.delete_job, cluster.id_of(sources[0]))
    for retried in (*sources[1:], uid):
        cluster.run(manual_retries.retry, cluster.id_of(retried), 0, "token")
    assert [call.uid for call in cluster.drain_work(values=(b"new",))] == [*sources[1:], uid]
    assert values_of(cluster, uid) == [(b"kept",), (b"new",), (b"new",)]


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_item_of_a_map_can_be_an_input_in_each_of_its_states(has_ended: bool) -> None:
    cluster = cluster_with(slice_rows=2)
    cluster.function("later", resources=(("missing", 1),))
    source = cluster.start(items=300)
    cluster.report(cluster.running()[0], values=(b"0",), run_us=100)
    cluster.run(cancel_and_pause.set_paused, cluster.id_of(source), is_paused=True)
    batch, *later = cluster.running()  # the first lease has the items from 1 to 64
    cluster.commit(*(cluster.reporting(call, Code.GIVEN_BACK) for call in later))

    def end_some_items() -> None:
        cluster.report(batch, items=0b101, values=(b"1", b"3"))
        cluster.report(batch, Code.RAISED, items=0b1000)
        cluster.run(maps.cancel_items, source, 280, 290, stops_running=False)

    expected = {0: Phase.QUEUED, 3: Phase.QUEUED, 4: Phase.SKIPPED}
    expected |= dict.fromkeys((2, 64, 279, 299), Phase.AWAITING_INPUTS)
    expected |= dict.fromkeys(range(280, 285), Phase.CANCELED)
    if has_ended:
        end_some_items()
    replies = cluster.commit(*(cluster.starting("later", InputSource(source, position)) for position in expected))
    uids = {position: reply.value.uid for position, reply in zip(expected, replies, strict=True)}
    if not has_ended:
        end_some_items()

    assert {position: cluster[uid].phase for position, uid in uids.items()} == expected
    assert values_of(cluster, uids[3]) == [(b"3",)]


def test_finding_the_result_of_an_item_does_not_read_the_whole_map(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_with(slots=50, checks=False)
    source = cluster.start(items=100)
    while running := cluster.running():
        cluster.commit(*(cluster.reporting(call, values=(bytes(250),)) for call in running))
    decoded, decode = [], results.decode_result
    monkeypatch.setattr(results, "decode_result", lambda data: decoded.append(data) or decode(data))

    cluster.start("f", InputSource(source, 0))

    assert 0 < len(decoded) < 10


def test_a_large_result_reaches_many_calls_in_slices_and_within_the_quota() -> None:
    cluster = cluster_with(slots=5, checks=False, memory_bytes_max=4 << 20)
    source = cluster.start()
    cluster.commit(*(cluster.starting("f", InputSource(source), overrides=own(keep_ms=0)) for _ in range(80)))
    cluster.report(source, values=(bytes(64 << 10),))
    cluster.elect()
    ran = 0
    for _ in range(3):
        assert cluster.state.index.memory_bytes <= 2_560 << 10  # five eighths
        while running := cluster.running():
            ran += len(cluster.commit(*map(cluster.reporting, running)))
        cluster.advance(10_000)

    assert ran == 80
    assert max(map(len, cluster.entries)) < 3 << 20


def test_a_source_must_be_in_the_project_and_within_the_bounds() -> None:
    cluster = cluster_with(dependents_max=1, checks=False)
    cluster.run(lambda state: state.projects.put(Project("other")))
    cluster.function("other:f", project="other")
    source = cluster.start()
    with pytest.raises(NotFound, match="no longer exists"):
        cluster.start("other:f", InputSource(source), project="other")
    cluster.start("f", InputSource(source))
    with pytest.raises(ResourceExhausted, match="can wait for one job"):
        cluster.start("f", InputSource(source))

    cluster.report(source, values=(bytes(64 << 10),))
    with pytest.raises(ResourceExhausted, match="pass their values"):
        cluster.start("f", *[InputSource(source)] * 100)


def test_a_call_takes_more_results_of_ended_jobs_than_fit_into_a_log_entry() -> None:
    cluster = cluster_with(checks=False)
    result = bytes(16 << 10)
    sources = [InputSource(1_000 + n, outcome=Outcome(values=(result,)), job_id=f"j{n}") for n in range(1_000)]

    uid = cluster.start("f", *sources)

    assert cluster[uid].phase is Phase.RUNNING
    assert values_of(cluster, uid) == [(result,)] * 256 + [()] * 744
    assert [row.has_items for row in inputs.inputs_of(cluster.state, uid)] == [False] * 256 + [True] * 744
