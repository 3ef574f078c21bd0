"""Both ends of the protocol for submitted calls, with the real scheduler between them, but without I/O."""

from collections import deque
from functools import partial
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.master.leader.support import ADA, Masters
from tiflow.client.futures import conversation
from tiflow.client.futures.conversation import Conversation, Received
from tiflow.client.futures.future import CallFuture
from tiflow.client.futures.inputs import PendingCall
from tiflow.client.futures.job import CallGroup, CallsJob
from tiflow.client.futures.link import _is_decided
from tiflow.client.futures.templates import ClientTemplate
from tiflow.client.jobs.outcomes import TaskOutcome
from tiflow.errors import CallCanceled, NotFound, ResourceExhausted, Unavailable
from tiflow.master.admission import starting
from tiflow.master.leader.clients import actions, feed
from tiflow.master.leader.clients.actions import NO_FINDINGS, Findings, Submitter
from tiflow.master.leader.clients.feed import Feed
from tiflow.master.translation import payloads
from tiflow.master.translation.locations import location_of
from tiflow.master.translation.outcomes import encode_result
from tiflow.rpc.api import codec
from tiflow.rpc.api.call_streams import CallsNews, CallsOfJob, OpenCalls, ReadParts, SubmitCalls
from tiflow.sched.actions import cancel_and_pause, submissions
from tiflow.sched.state.calls import Code, Kind, Phase
from tiflow.sched.state.cluster import Project
from tiflow.security.principal import TASK, VIEWER, Principal
from tiflow.spec.model import JobSpec, KeptResult, Python, TaskSpec

TTL_S = 30.0


def template(**fields: Any) -> ClientTemplate:
    return ClientTemplate("f", TaskSpec(Python("", attached=True), **fields), None, True)


PLAIN = template()


class Stream:
    """The leader's end of a stream, as `SubmitStream` drives it."""

    def __init__(self, masters: Masters, principal: Principal = ADA) -> None:
        self.masters, self.clients, self.principal = masters, masters.clients, principal
        self.feed = Feed(lambda _: None)
        self.submitter: Submitter | None = None

    def take(self, data: bytes) -> CallsNews:
        message: Any = codec.decode_request(SubmitCalls, data)
        if self.submitter is None:
            self.submitter = Submitter(message.client, self.principal)
            self.clients.connect(message.client, message.connection, self.feed)
        self.clients.renew(self.submitter.client, self.feed)
        for uid in message.follow:
            self.clients.follow(self.submitter, self.feed, uid)
        findings = [
            Findings(actions.admit_template(part.template, "default"))
            if isinstance(part.template, TaskSpec)
            else NO_FINDINGS
            for part in message.parts
        ]
        changed, added = self.masters.commit(
            partial(actions.change_calls, submitter=self.submitter, message=message),
            partial(actions.add_parts, submitter=self.submitter, parts=message.parts, findings=findings),
        )
        if changed.error or added.error:
            raise changed.error or added.error  # type: ignore[misc]
        return replace(self.news(added.value), spared=changed.value)

    def news(self, answers: Any = None) -> CallsNews:
        return codec.decode_reply(SubmitCalls, codec.encode(CallsNews(self.feed.news(self.masters.state), answers)))


class Client:
    """The client's end, as `Link` drives it."""

    def __init__(self, masters: Masters, **job_options: Any) -> None:
        self.masters = masters
        self.conversation = Conversation(TTL_S, "reader", lambda: None)
        self.outcomes: dict[CallFuture, Any] = {}
        self.messages: list[SubmitCalls] = []
        self.is_drained = False
        self.holds_large_results = False
        self.job = self.open("calls", **job_options)
        self.connect()

    def open(self, job_id: str, **options: Any) -> CallsJob:
        call = PendingCall(b"function", b"", None, PLAIN, ())
        job = CallsJob(self.conversation, CallGroup(JobSpec(""), "f"), job_id, call)
        spec = JobSpec(job_id, self.conversation.parts.template_of(call).task_spec, **options)
        request = OpenCalls(spec, self.conversation.client, int(TTL_S * 1_000), "token", 1)
        token = starting.token_of(request.token, self.masters.now_ms, job_id)
        job.uid = self.masters.run(starting.start, actions.admit_job(request, "ada"), token).uid
        self.conversation.add(job)
        return job

    def connect(self, principal: Principal = ADA) -> None:
        self.stream = Stream(self.masters, principal)
        self.receive(self.stream.take(codec.encode(self.conversation.hello())), is_hello=True)

    def submit(self, argument: bytes, of: ClientTemplate = PLAIN, function: bytes = b"function") -> CallFuture:
        future = CallFuture(None, self.job.group, "f")
        self.job.add(PendingCall(function, argument, future, of, ()))
        return future

    def next_message(self) -> bytes | None:
        """Return the unanswered message, or else a new one."""
        now_s = self.masters.now_ms / 1_000
        message = self.conversation.unanswered or self.conversation.next_message(now_s, is_drained=self.is_drained)
        if message is None:
            return None
        self.messages.append(message)
        return codec.encode(message)

    def receive(self, news: CallsNews, *, is_hello: bool = False) -> None:
        received: Received = self.conversation.take(news, self.masters.now_ms / 1_000, is_hello=is_hello)
        for futures, error in received.refusals:
            for future in futures:
                self.finish(future, error)
        for future, outcome in received.arrivals:
            assert future not in self.outcomes, "an outcome has arrived twice"
            if outcome is not None and not isinstance(outcome.data, bytes | None) and self.holds_large_results:
                future.kept = outcome
            else:
                self.finish(future, outcome)
        for job in received.ended:
            for future in job.futures():
                self.finish(future, job.last_error)

    def finish(self, future: CallFuture, outcome: Any) -> None:
        if not future.is_claimed:
            future.is_claimed = True
            self.outcomes[future] = outcome
            future.job.forget(future)

    def talk(self) -> None:
        """Exchange messages until neither side has one."""
        self.masters.settle()
        while (data := self.next_message()) is not None or self.stream.feed.due:
            self.receive(self.stream.news() if data is None else self.stream.take(data))
            self.masters.settle()

    def wait(self, duration_s: float = conversation.LATER_S + 0.01) -> None:
        self.talk()
        self.masters.advance(int(duration_s * 1_000))
        self.talk()

    def run_all(self) -> None:
        self.talk()
        while running := self.masters.running():
            self.masters.echo(running[0])
            self.talk()

    def value(self, future: CallFuture) -> Any:
        outcome = self.outcomes[future]
        return outcome.data if isinstance(outcome, TaskOutcome) else outcome


@pytest.fixture
def masters() -> Masters:
    masters = Masters()
    masters.join()
    return masters


def test_a_lone_call_is_a_row_and_a_batch_is_a_map_and_both_are_released(masters: Masters):
    client = Client(masters)
    lone = client.submit(b"lone")
    client.talk()
    batch = [client.submit(b"%d" % number) for number in range(5)]
    client.talk()
    kinds = [call.kind for call in masters.state.calls.values() if call.owner == client.job.uid]
    assert kinds == [Kind.CALL, Kind.MAP]
    assert (lone.is_started, batch[0].is_started) == (True, False)

    client.run_all()
    client.wait()

    assert [client.value(future) for future in (lone, *batch)] == [b"lone", b"0", b"1", b"2", b"3", b"4"]
    assert list(masters.state.calls) == [client.job.uid]
    assert masters.state.maps[client.job.uid].succeeded == 6


def test_executors_know_a_call_by_its_position_and_it_has_the_priority_of_its_job(masters: Masters):
    client = Client(masters, priority=90)
    client.submit(b"first")
    client.run_all()
    futures = [client.submit(b"second"), client.submit(b"third")]
    client.talk()

    (call,) = masters.running()
    assert (location_of(masters.state, call).index, call.priority) == (futures[0].index, 90) == (1, 90)


def test_calls_start_in_the_order_of_their_submission_however_they_were_batched():
    masters = Masters()
    client, futures = Client(masters), []
    for size in (70, 1, 3, 1, 80):
        futures += [client.submit(b"%d" % (len(futures) + number)) for number in range(size)]
        client.talk()
    assert len(masters.state.index.sched_classes) == 1

    masters.join()
    client.run_all()

    assert list(client.outcomes) == futures


def test_a_template_is_sent_once_and_again_after_the_leader_has_deleted_it():
    masters = Masters(unused_kept_ms=1_000)
    masters.join()
    client, slow = Client(masters), template(timeout_ms=5_000)
    for _ in range(2):
        client.submit(b"early", slow)
        client.run_all()
    for _ in range(3):
        client.wait(1)
    late = client.submit(b"late", slow)
    client.wait()
    client.run_all()

    sent = [type(part.template) for message in client.messages for part in message.parts]
    assert sent == [TaskSpec, str, str, TaskSpec]
    assert client.value(late) == b"late"


def test_a_function_that_differs_in_each_call_needs_no_further_template(masters: Masters):
    client = Client(masters)
    client.submit(b"", function=b"first")
    client.run_all()
    templates = len(masters.state.templates)
    for function in (b"second", b"first", b"second"):
        client.submit(b"", function=function)
    client.talk()

    assert payloads.arguments_of(masters.state, masters.running()[0]).functions == (b"second", b"first")
    assert len(masters.state.templates) == templates


def test_a_refused_part_fails_only_its_own_calls(masters: Masters):
    client = Client(masters)
    refused = client.submit(b"a", template(secrets={"A": "default/missing"}))
    accepted = client.submit(b"b")

    client.run_all()

    assert isinstance(client.value(refused), NotFound)
    assert client.value(accepted) == b"b"


def test_calls_wait_for_a_quota_in_their_order_but_not_for_ever():
    masters = Masters()
    masters.run(lambda state: state.projects.put(Project("default", tasks_max=2)))
    client, other = Client(masters), template(timeout_ms=5_000)
    first = client.submit(b"first")
    client.talk()
    pair = [client.submit(b"pair"), client.submit(b"pair")]
    last = client.submit(b"last", other)
    client.wait()
    assert masters.state.maps[client.job.uid].count == 2, "the last call must not overtake the second of the pair"

    masters.join()
    client.wait()
    client.run_all()
    client.wait()
    client.run_all()
    assert list(client.outcomes) == [first, *pair, last]

    too_many = [client.submit(b"") for _ in range(10)]
    for _ in range(40):
        client.wait(2)
    assert too_many[0] not in client.outcomes
    assert isinstance(client.value(too_many[-1]), ResourceExhausted)


def test_a_batch_that_is_larger_than_the_whole_quota_runs_in_its_order():
    masters = Masters()
    masters.run(lambda state: state.projects.put(Project("default", tasks_max=4)))
    masters.join()
    client = Client(masters)
    arguments = [b"%d" % number for number in range(11)]
    futures = [client.submit(argument) for argument in arguments]

    for _ in range(20):
        client.wait()
        client.run_all()

    assert [client.value(future) for future in futures] == arguments
    assert list(masters.ran) == arguments


def test_calls_that_wait_for_a_quota_are_canceled_at_once(monkeypatch):
    monkeypatch.setattr("tiflow.client.futures.job.PARTS_MAX", 2)
    masters = Masters()
    masters.run(lambda state: state.projects.put(Project("default", tasks_max=2)))
    client = Client(masters)
    client.submit(b"first")
    client.talk()
    arguments = [b"%d" % number for number in range(10)]
    futures = [client.submit(argument) for argument in arguments]
    client.talk()

    for future in futures[1::2]:  # this leaves more parts than one message holds
        client.job.cancel(future, force=False)
    client.talk()
    assert list(client.outcomes.items()) == [(future, None) for future in futures[1::2]]
    assert all(future.is_canceled_by_leader for future in futures[1::2])

    masters.join()
    for _ in range(5):
        client.wait()
        client.run_all()
    assert list(masters.ran) == [b"first", *arguments[::2]]
    assert not client.job.has_calls()


def test_a_canceled_wait_for_a_quota_does_not_shorten_the_wait_of_a_later_call():
    masters = Masters()
    masters.run(lambda state: state.projects.put(Project("default", tasks_max=1)))
    client = Client(masters)
    client.submit(b"first")
    client.talk()
    canceled = client.submit(b"canceled")
    client.talk()
    client.job.cancel(canceled, force=False)
    for _ in range(3):
        client.wait(TTL_S / 2)

    client.submit(b"later")
    client.talk()

    assert list(client.outcomes) == [canceled]


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_cancellation_is_answered_with_an_outcome_or_with_a_start(masters: Masters, is_batch: bool):
    client = Client(masters)
    futures = []
    for argument in (b"running", b"canceled", b"kept"):
        futures.append(client.submit(argument))
        if not is_batch:
            client.talk()
    client.talk()
    running, canceled, kept = futures
    running.is_started = False
    client.connect()  # a new stream repeats which calls have started

    for future in (running, canceled):
        client.job.cancel(future, force=False)
    client.talk()

    assert running.is_started
    assert canceled.is_canceled_by_leader
    client.run_all()
    assert [client.value(future) for future in futures] == [b"running", None, b"kept"]
    assert kept.is_answered


def test_a_future_that_ends_early_stops_its_call_which_is_released_after_its_end(masters: Masters):
    client = Client(masters)
    running = client.submit(b"")
    client.talk()
    client.finish(running, None)
    client.wait()
    (call,) = masters.running()
    assert call.lease.stop is Code.CANCELED

    masters.report(call, Code.STOPPED)
    client.wait()

    assert list(masters.state.calls) == [client.job.uid]


@pytest.mark.parametrize("count", [1, 2])
def test_a_lost_result_is_computed_again_only_once(masters: Masters, count: int):
    client = Client(masters)
    client.holds_large_results = True
    future, *_ = [client.submit(b"again") for _ in range(count)]
    client.talk()
    masters.report(masters.running()[0], values=(encode_result(KeptResult(1_000, "0" * 64)),))
    client.run_all()
    assert future.file == (0, 1, "e0")

    client.job.run_again(future, 1)
    request = client.next_message()
    client.stream.take(request)  # its reply is lost
    masters.settle()
    masters.echo(masters.running()[0])
    client.connect()
    client.run_all()

    assert client.value(future) == b"again"
    assert masters.ran[b"again"] == count


def test_the_client_reports_the_large_results_that_it_no_longer_needs(masters: Masters):
    client = Client(masters)
    client.submit(b"")
    client.talk()
    masters.report(masters.running()[0], values=(encode_result(KeptResult(1_000, "0" * 64)),))

    client.wait()

    assert client.messages[-1].read == (ReadParts(client.job.uid, 1, (0,), ((0, 1, "e0"),)),)


def test_the_calls_of_a_canceled_job_end_with_its_error(masters: Masters):
    client = Client(masters)
    futures = [client.submit(b""), client.submit(b"")]
    client.talk()
    masters.run(cancel_and_pause.cancel, "calls")
    futures.append(client.submit(b"too late"))
    client.talk()
    assert not client.outcomes

    masters.report(masters.running()[0], Code.STOPPED)
    client.talk()

    assert [repr(client.value(future)) for future in futures] == [repr(CallCanceled("job calls is canceled"))] * 3


def test_a_drained_queue_closes_its_job_whose_failure_starts_the_follow_up(masters: Masters):
    follow_up = JobSpec("", TaskSpec(Python("alerts:page")))
    client = Client(masters, on_failure=follow_up)
    future = client.submit(b"")
    client.talk()
    masters.report(masters.running()[0], Code.RAISED, message="ValueError: no")
    client.talk()
    assert client.outcomes[future].error == "ValueError: no"

    client.is_drained = True
    client.conversation.send_soon(client.job)
    client.talk()

    assert masters[client.job.uid].phase is Phase.FAILED
    assert not client.conversation.jobs
    assert any(job_id.startswith("calls.on-failure") for job_id in masters.state.index.jobs)


def test_a_session_expires_without_messages_and_a_new_leader_grants_a_full_timeout(masters: Masters):
    client = Client(masters)
    future = client.submit(b"")
    for _ in range(20):
        client.wait(2)
    masters.advance(20_000)
    masters.elect()
    masters.advance(20_000)
    assert masters.clients.expired() == []

    masters.advance(10_000)
    assert masters.clients.expired() == [client.conversation.client]
    masters.run(submissions.expire_client, client.conversation.client)
    assert masters.clients.expired() == []
    masters.report(masters.running()[0], Code.STOPPED)

    client.connect()
    assert "job calls has failed: its client is gone: no request for 30000 ms" in str(client.value(future))


@pytest.mark.parametrize("was_followed", [False, True])
def test_a_job_that_its_client_has_given_up_expires_although_the_client_has_other_jobs(
    masters: Masters, was_followed: bool
):
    client = Client(masters)
    lost = client.open("lost")
    if was_followed:
        client.talk()
    del client.conversation.jobs[lost.uid]  # the reply to its opening, or the message that aborts it, was lost
    client.connect()
    for _ in range(14):
        client.wait(2)
    assert masters.clients.abandoned() == []

    client.wait(2)
    assert (masters.clients.expired(), masters.clients.abandoned()) == ([], [lost.uid])
    masters.run(submissions.expire_job, lost.uid)

    assert masters.clients.abandoned() == []
    assert (masters[lost.uid].phase, masters[client.job.uid].phase) == (Phase.FAILED, Phase.OPEN)


def test_a_stream_that_was_replaced_has_no_effect(masters: Masters):
    client = Client(masters)
    old, delayed_hello = client.stream, codec.encode(client.conversation.hello())
    client.submit(b"")
    message = client.next_message()
    client.connect()

    with pytest.raises(Unavailable, match="replaced"):
        old.take(message)
    with pytest.raises(Unavailable, match="replaced"):
        Stream(masters).take(delayed_hello)


@pytest.mark.parametrize("has_name", [False, True])
def test_nobody_else_can_read_or_change_the_calls_of_a_client(masters: Masters, has_name: bool):
    client = Client(masters)
    client.submit(b"secret")
    client.run_all()
    uid, part = client.job.uid, replace(client.messages[0].parts[0], position=7)
    message = SubmitCalls("1" * 32, 9, (uid,), (part,), abort=(uid,), close=(uid,))
    stranger = ADA
    if has_name:
        message, stranger = replace(message, client=client.conversation.client), replace(ADA, projects=("other",))

    news = Stream(masters, stranger).take(codec.encode(message))

    assert news == CallsNews((CallsOfJob(uid, state="gone"),), ("",))
    assert (masters[uid].phase, masters.state.maps[uid].count) == (Phase.OPEN, 1)


def test_a_canceled_task_can_end_its_calls_but_cannot_add_any(masters: Masters):
    client = Client(masters)
    running = client.submit(b"")
    client.talk()
    client.connect(Principal(TASK, "job/parent", VIEWER, ("default",)))

    refused = client.submit(b"")
    client.finish(running, None)
    client.talk()

    assert "cannot submit further calls" in str(client.value(refused))
    assert masters.running()[0].lease.stop is Code.CANCELED


@pytest.mark.parametrize("seed", range(12))
def test_no_call_is_lost_or_doubled_although_connections_break_and_leaders_change(seed: int, monkeypatch):
    monkeypatch.setattr(feed, "NEWS_BYTES", 4 * feed.ROW_BYTES)
    monkeypatch.setattr(feed, "CATCH_UP_PARTS", 2)
    rng, masters = Random(seed), Masters(checks=seed < 1, slice_rows=3)
    if seed % 2:
        masters.run(lambda state: state.projects.put(Project("default", tasks_max=rng.choice((5, 40)))))
    masters.join(slots=2)
    client, templates = Client(masters), [PLAIN, template(timeout_ms=9_000)]
    futures: dict[CallFuture, bytes] = {}
    forced: set[CallFuture] = set()
    upward: deque[bytes] = deque()
    downward: deque[CallsNews] = deque()

    def reconnect() -> None:
        downward.clear()
        if upward and rng.random() < 0.5:
            client.stream.take(upward[0])  # it has an effect, but gets no reply
        upward.clear()
        if rng.random() < 0.3:
            masters.elect()
        client.connect()
        if client.conversation.unanswered is not None:
            upward.append(codec.encode(client.conversation.unanswered))

    for _ in range(300):
        choice, open_futures = rng.random(), [future for future in client.job.sent.values() if not future.is_answered]
        if choice < 0.12 and len(client.job.pending) < 10:
            for _ in range(rng.choice((1, 1, 3, 12))):
                argument = b"%d" % len(futures)
                futures[client.submit(argument, rng.choice(templates))] = argument
        elif choice < 0.3 and client.conversation.unanswered is None and (data := client.next_message()):
            upward.append(data)
        elif choice < 0.45 and upward:
            downward.append(client.stream.take(upward.popleft()))
        elif choice < 0.55:
            downward.append(client.stream.news())
        elif choice < 0.72 and downward:
            client.receive(downward.popleft())
        elif choice < 0.85 and masters.running():
            masters.echo(rng.choice(masters.running()))
        elif choice < 0.88 and open_futures:
            client.job.cancel(rng.choice(open_futures), force=False)
        elif choice < 0.9 and open_futures:
            forced.add(future := rng.choice(open_futures))
            future.is_claimed = True
            client.job.forget(future)
        elif 0.9 <= choice < 0.95:
            reconnect()
        elif choice >= 0.95:
            masters.advance(60)

    reconnect()
    for _ in range(20):
        client.run_all()
        client.wait()

    assert set(masters.ran.values()) <= {1}
    for future, argument in futures.items():
        if future.is_canceled_by_leader and future not in forced:
            assert argument not in masters.ran
        elif future not in forced:
            assert client.value(future) == argument
    assert list(masters.state.calls) == [client.job.uid], "all parts were released"
    assert not client.job.has_calls()


def cancel_second_call(masters: Masters, is_batch: bool) -> tuple[Client, CallFuture]:
    """Return a prefetched call whose cancellation has not been sent yet."""
    client = Client(masters)
    client.submit(b"measured")
    client.run_all()
    client.submit(b"ahead")
    if not is_batch:
        client.talk()
    future = client.submit(b"behind")
    client.talk()
    client.job.cancel(future, force=False)
    return client, future


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("code", [Code.GIVEN_BACK, Code.STOPPED])
def test_a_start_does_not_answer_a_cancellation_that_is_on_its_way(masters: Masters, is_batch: bool, code: Code):
    client, future = cancel_second_call(masters, is_batch)
    masters.report(masters.running()[0], items=1, values=(encode_result(b""),))
    client.conversation.take(client.stream.news(), 0)
    assert future.is_started
    assert not _is_decided(future)

    masters.start(masters.function("urgent", priority=100))
    masters.report(masters.running()[0], code)
    client.talk()
    masters.settle()
    client.wait()

    assert _is_decided(future)
    assert future.is_canceled_by_leader == (code is Code.GIVEN_BACK)


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_cancellation_is_repeated_until_the_executor_has_answered(masters: Masters, is_batch: bool):
    client, future = cancel_second_call(masters, is_batch)
    client.talk()
    assert not _is_decided(future)

    masters.report(masters.running()[-1], None)
    client.wait()

    assert _is_decided(future)
    assert not future.is_answered


def test_calls_that_are_given_back_from_behind_a_slow_call_have_not_started(masters: Masters):
    client = Client(masters)
    client.submit(b"measured")
    client.run_all()
    futures = [client.submit(b"%d" % number) for number in range(40)]
    client.talk()
    slow = masters.running()[0]
    assert slow.count > 1

    masters.report(slow, Code.GIVEN_BACK, items=slow.lease.prefetched)
    client.talk()

    assert [future for future in futures if future.is_started] == futures[:1]
