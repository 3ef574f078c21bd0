"""The calls of `submit` and `map`, which belong to a client."""

from functools import partial

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched import leader
from tiflow.sched.actions import cancel_and_pause, maps, submissions
from tiflow.sched.actions.data import results
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import CallRequest, Code, Phase
from tiflow.spec.arguments import Arguments, encode_arguments
from tiflow.spec.data.items import items_encode


class Client:
    def __init__(self, slots: int = 1) -> None:
        self.cluster = Cluster(slice_rows=2)
        self.cluster.join(slots=slots)
        self.cluster.function()
        self.job = self.cluster.start(client="laptop")

    def submit(self, position: int, *sources: InputSource, items: int | None = None) -> int:
        return self.cluster.run(submissions.submit, self.job, position, CallRequest("f", items=items), sources)


def test_a_repeated_submission_never_runs_twice_and_released_calls_leave_no_rows() -> None:
    client = Client()
    cluster = client.cluster
    uids = [client.submit(0), client.submit(1, items=2)]
    assert len(cluster.drain_work()) == 3
    cluster.run(submissions.release, client.job, 0, [0, 1])  # the client may still repeat these submissions
    assert [client.submit(0), client.submit(1, items=2)] == uids

    for _ in range(2):
        cluster.run(submissions.release, client.job, 3, [0, 1])
    assert [client.submit(0), client.submit(1, items=2)] == [0, 0]
    assert (list(cluster.state.calls), cluster.state.index.parts.size) == ([client.job], 0)
    assert cluster.state.maps[client.job].succeeded == 3
    with pytest.raises(InvalidArgument):
        client.submit(3, items=0)


def test_the_calls_of_a_client_that_is_gone_are_stopped() -> None:
    client = Client()
    cluster = client.cluster
    first = client.submit(0)
    client.submit(1, InputSource(first))
    client.submit(2, items=1_000_000)
    other = cluster.start(client="another laptop")

    cluster.run(submissions.expire_client, "laptop")
    with pytest.raises(FailedPrecondition):
        client.submit(2_000_000)
    assert cluster[client.job].phase is Phase.CLOSING
    cluster.report(first, Code.STOPPED)

    assert cluster[client.job].outcome.code is Code.CLIENT_GONE
    assert list(cluster.state.calls) == [client.job, other]
    assert cluster[other].phase is Phase.OPEN


def test_a_map_that_waits_for_an_input_ends_when_all_its_items_are_canceled() -> None:
    client = Client()
    cluster = client.cluster
    waiting = client.submit(0, InputSource(cluster.start(delay_ms=60_000)), items=5)

    cluster.run(maps.cancel_items, waiting, 0, 5, stops_running=True)

    assert cluster[waiting].phase is Phase.CANCELED


def test_the_job_of_a_client_that_is_gone_fails_although_no_call_is_unfinished() -> None:
    client = Client()
    client.cluster.report(client.submit(0))

    client.cluster.run(submissions.expire_client, "laptop")

    assert client.cluster[client.job].outcome.code is Code.CLIENT_GONE


@pytest.mark.parametrize(
    ("code", "phase"), [(Code.SUCCEEDED, Phase.SUCCEEDED), (Code.RAISED, Phase.FAILED), (None, Phase.CANCELED)]
)
def test_a_job_has_the_outcome_of_a_call_that_ends_just_before_the_client_closes(code: Code, phase: Phase) -> None:
    client = Client()
    cluster = client.cluster
    call = cluster[client.submit(0)]
    cluster.commit(cluster.reporting(call, code), partial(submissions.close, uid=client.job))
    cluster.report(call, Code.STOPPED)

    assert cluster[client.job].phase is phase


def test_a_future_is_canceled_only_if_nothing_of_it_runs_and_a_repeat_gets_the_same_answer() -> None:
    client = Client()
    cluster = client.cluster
    running, waiting = client.submit(0, items=2), client.submit(2)
    cancel = partial(cluster.run, submissions.cancel, client.job, stops_running=False)

    assert [cancel(0), cancel(0), cancel(2), cancel(2)] == [False, False, True, True]
    cluster.drain_work()
    assert [cluster[running].phase, cluster[waiting].phase] == [Phase.SUCCEEDED, Phase.CANCELED]


def test_pausing_the_job_holds_back_all_its_calls_and_maps() -> None:
    client = Client(slots=0)
    cluster = client.cluster
    client.submit(0, items=2)
    cluster.run(cancel_and_pause.set_paused, cluster.id_of(client.job), is_paused=True)
    for position in range(2, 6):
        client.submit(position)
    cluster.join()
    assert not cluster.running()

    cluster.run(cancel_and_pause.set_paused, cluster.id_of(client.job), is_paused=False)
    assert len(cluster.drain_work()) == 6


@pytest.mark.parametrize(("items", "ended"), [(None, 1), (2, 1), (2, 2)])
def test_a_result_that_is_lost_before_the_client_has_read_it_is_computed_again(items: int | None, ended: int) -> None:
    client = Client()
    cluster = client.cluster
    uid = client.submit(0, items=items)
    for _ in range(ended):
        cluster.report(cluster.running()[0])

    for _ in range(2):
        cluster.run(manual_retries.recompute, uid, [(0, 1)])

    assert len(cluster.drain_work()) == (items or 1) - ended + 1
    assert cluster[uid].phase is Phase.SUCCEEDED
    assert cluster.state.maps[client.job].succeeded == (items or 1)


def test_a_client_that_stays_connected_keeps_only_its_newest_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maps, "FAILURE_PAGES_KEPT", 2)
    client = Client()
    for position in range(4):
        client.cluster.report(client.submit(position), Code.RAISED, values=(bytes(3_000),))

    assert [page.start for page in client.cluster.state.pages.values()] == [2, 3]
    assert client.cluster.state.maps[client.job].failed == 4


@pytest.mark.parametrize("halt", [cancel_and_pause.cancel, partial(cancel_and_pause.set_paused, is_paused=True)])
def test_a_submitted_map_starts_nothing_after_its_job_was_halted_while_chores_are_behind(halt, monkeypatch) -> None:
    client = Client()
    cluster = client.cluster
    client.submit(0, items=3)
    (item,) = cluster.running()
    monkeypatch.setattr(leader, "CHORE_WRITES_MIN", 0)
    monkeypatch.setattr(leader, "CHORE_WRITES_PER_WRITE", 0)

    cluster.commit(partial(halt, job_id=cluster.id_of(client.job)), cluster.reporting(item))

    assert not cluster.running()


def test_the_job_keeps_the_item_of_a_call_that_has_failed() -> None:
    client = Client()
    cluster = client.cluster
    arguments = encode_arguments(Arguments(items_encode(["good", "bad"])))
    cluster.run(submissions.submit, client.job, 5, CallRequest("f", items=2, arguments=arguments))

    cluster.report(cluster.running()[0])
    cluster.report(cluster.running()[0], Code.RAISED)

    (result,) = map(results.decode_result, cluster.state.pages[client.job, 0].results)
    assert (result.position, (result.items,)) == (6, items_encode(["bad"]))
