"""A real client and the real gRPC handlers for calls, in one process. Raft and the executors are replaced."""

import asyncio
import math
import pickle
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from msgspec import msgpack
from msgspec.structs import replace

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import eventually
from tests.unit.master.leader.support import ADA, Masters
from tiflow.base.clock import SystemClock
from tiflow.client.client import Client
from tiflow.client.cluster.start_streams import UNREAD_MAX
from tiflow.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    PartlyStarted,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from tiflow.master.api.call_streams import SubmissionService
from tiflow.master.api.jobs import JobService
from tiflow.master.api.starts import start_jobs
from tiflow.master.server.grpc_server import ClientServer, ServerCounts
from tiflow.master.server.requests import RequestRouter
from tiflow.master.translation import payloads
from tiflow.master.translation.outcomes import encode_result
from tiflow.python import calls
from tiflow.python.encoding import CALL, call_parts
from tiflow.python.pickling import versions
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api import codec
from tiflow.rpc.api.call_streams import PART_CALLS_MAX, OpenCalls
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.starts import StartJobs, SubmitJob
from tiflow.rpc.channel import Channel
from tiflow.rpc.metadata import FORWARDED
from tiflow.rpc.to_peers import Channels
from tiflow.sched.state.calls import Call, Kind, Phase
from tiflow.sched.state.state import Clock
from tiflow.security.principal import Caller
from tiflow.spec.causes import Cause
from tiflow.spec.data.items import items_slice
from tiflow.spec.model import Command, JobSpec, KeptResult, TaskSpec

LONG_S = 30
same = tiflow.task("builtins:abs", output="log")


class Proposer:
    """Commits the queued actions in the next iteration of the event loop, and lets the executor run its calls."""

    def __init__(self, masters: Masters) -> None:
        self.is_running = True  #: whether the executor ends its calls
        self._masters = masters
        self._queued: deque[tuple[Callable[..., Any], asyncio.Future[Any]]] = deque()

    def wall_ms(self) -> int:
        return SystemClock().now_ms()

    def log_time_ms(self, at_ms: int) -> int:
        return self._masters.now_ms

    def clock(self) -> Clock:
        return Clock(self._masters.now_ms, self.wall_ms())

    def propose(self, action: Callable[..., Any], /, *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        return self.enqueue(lambda state: action(state, *args, **kwargs))

    def enqueue(self, action: Callable[..., Any]) -> asyncio.Future[Any]:
        if not self._queued:  # each commit makes further actions, so a commit for each action would multiply them
            asyncio.get_running_loop().call_soon(self._commit)
        self._queued.append((action, asyncio.get_running_loop().create_future()))
        return self._queued[-1][1]

    def end_holds(self) -> None:
        pass

    def _commit(self) -> None:
        queued, self._queued = self._queued, deque()
        for (_, future), reply in zip(queued, self._masters.commit(*[one for one, _ in queued]), strict=True):
            if reply.error is None:
                future.set_result(reply.value)
            else:
                future.set_exception(reply.error)
        self._masters.settle()
        asyncio.get_running_loop().call_later(0.005, self.run_calls)

    def run_calls(self) -> None:
        """Let each call return its first argument."""
        for call in self._masters.running() if self.is_running else ():
            first = call.position if call.kind is Kind.ITEMS else 0
            items = items_slice(payloads.arguments_of(self._masters.state, call).items, first, first + call.count)
            values = tuple(encode_result(calls.encode(_first_argument(item))) for item in msgpack.decode(items))
            self.enqueue(self._masters.reporting(call, values=values, run_us=100))


def _first_argument(item: Any) -> Any:
    if not isinstance(item, msgpack.Ext):
        return item
    args, _ = pickle.loads(call_parts(item.data)[2]) if item.code == CALL else msgpack.decode(item.data)
    return args[0]


class Master:
    """The `Context` and the `GrpcGate` of a master. With `leader_address`, it is a follower."""

    def __init__(self, masters: Masters, leader_address: str = "") -> None:
        self.masters, self.leader_address = masters, leader_address
        self.config, self.archive, self.audit = SimpleNamespace(name="m"), None, Mock()
        self.channels, self.proposer, self.counts = Channels(None), Proposer(masters), ServerCounts()
        self.authenticator = self.machine = self
        self.is_revoked = self.reads_before_refusal = False
        self._leader = self._new_leader()

    def _new_leader(self) -> Any:
        term = SimpleNamespace(machine=self.masters.machine, awaited_reports={})
        return SimpleNamespace(clients=self.masters.clients, sessions={}, term=term)

    async def serve(self) -> str:
        context: Any = self
        jobs = JobService(context)

        async def nothing(*_: object) -> tuple[()]:
            return ()

        handlers = {
            OpenCalls: SubmissionService(context, jobs).open_calls,
            ListExecutors: nothing,
        }
        self.server = grpc.aio.server()
        router = RequestRouter(context, context, handlers)  # type: ignore[arg-type]
        self.server.add_generic_rpc_handlers((ClientServer(context, router, context, self.counts),))
        port = self.server.add_insecure_port("127.0.0.1:0")
        await self.server.start()
        return f"127.0.0.1:{port}"

    @property
    def state(self) -> Any:
        return self.masters.state

    @property
    def leader(self) -> Any:
        if self.leader_address:
            raise NotLeader(self.leader_address)
        return self._leader

    reading_leader = leader

    async def read(self) -> Any:
        return self.state

    async def find(self, state: Any, job_id: str, uid: int) -> Any:
        return state, state.calls[uid]

    async def caller(self, method: str, context: Any) -> Caller:
        if self.is_revoked:
            if self.reads_before_refusal:
                await context.read()
            raise Unauthenticated("the token was revoked")
        return Caller(ADA, "host", forwarded=dict(context.invocation_metadata()).get(FORWARDED, ""))

    def is_unchanged(self, principal: object, access: object) -> bool:
        return not self.is_revoked

    @asynccontextmanager
    async def while_valid(self, principal: object) -> AsyncIterator[None]:
        yield

    def elect(self) -> None:
        self.masters.clients.end_term()
        self.masters.elect()
        self._leader = self._new_leader()


class Servers:
    """A leader and a follower in the event loop of another thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.masters, self._loop = Masters(checks=False), loop
        self.masters.join(slots=2, labels={versions.LABEL: versions.PYTHON})
        self.leader = Master(self.masters)
        self.address = self.wait(self.leader.serve())
        self.follower = Master(self.masters, self.address)
        self.follower_address = self.wait(self.follower.serve())

    def wait(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(LONG_S)

    def do(self, act: Callable[[], object]) -> Any:
        async def work() -> object:
            return act()

        return self.wait(work())

    def resume(self) -> None:
        self.leader.proposer.is_running = True
        self.do(self.leader.proposer.run_calls)


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Servers]:
    # The tests count requests and connections, so a client must not give up on a server that is merely slow.
    for module in ("rpc.to_masters", "client.cluster.start_streams", "client.futures.link"):
        monkeypatch.setattr(f"tiflow.{module}.ATTEMPT_S_MAX", LONG_S)
    monkeypatch.setattr("tiflow.rpc.channel.CONNECT_S", LONG_S)
    monkeypatch.setattr("tiflow.rpc.duplex._IDLE_READS_MAX", 100)  # each frame may arrive on its own
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        servers = Servers(loop)
        yield servers
        for master in (servers.follower, servers.leader):
            servers.wait(master.server.stop(None))
            servers.wait(master.channels.close())
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture(params=["leader", "follower"])
def client(request: pytest.FixtureRequest, servers: Servers) -> Iterator[Client]:
    with Client(servers.address if request.param == "leader" else servers.follower_address, timeout=LONG_S) as client:
        yield client
        client.close(cancel=True)


def test_calls_are_submitted_in_batches_and_their_job_ends_with_the_connection(servers: Servers, client: Client):
    assert same.submit(7).result(LONG_S) == 7
    futures = same.map(range(3_000))
    assert tiflow.gather(futures, LONG_S) == list(range(3_000))

    client.close()

    assert servers.masters[futures[0].job.uid].phase is Phase.SUCCEEDED
    assert servers.leader.counts.requests["SubmitCalls", "OK"] < 300


def test_a_long_map_begins_while_it_is_pickled_and_stops_if_that_is_interrupted(servers: Servers, client: Client):
    servers.leader.proposer.is_running = False

    def submitted() -> list[Call]:
        return servers.do(lambda: [call for call in servers.masters.state.calls.values() if call.kind is Kind.MAP])

    class Interrupting:
        def __reduce__(self):
            eventually(submitted)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        same.map([*range(PART_CALLS_MAX), Interrupting()])

    (part,) = submitted()
    eventually(lambda: servers.masters.state.maps[part.owner].canceled >= PART_CALLS_MAX / 2)


def test_submitted_calls_continue_with_a_new_leader(servers: Servers, client: Client):
    servers.leader.proposer.is_running = False
    futures = same.map(range(10))
    eventually(futures[0].running)

    servers.do(servers.leader.elect)
    futures.append(same.submit(10))
    servers.resume()

    assert tiflow.gather(futures, LONG_S) == list(range(11))
    assert servers.masters.state.maps[futures[0].job.uid].count == 11


def test_a_callback_can_cancel_a_call_that_the_leader_has(servers: Servers, client: Client):
    waiting = same.options(selectors=["nowhere"]).submit(1)
    gate, was_canceled = Future[int](), Future[bool]()
    eventually(lambda: waiting.part)

    same.submit(gate).add_done_callback(lambda _: was_canceled.set_result(waiting.cancel()))
    servers.leader.proposer.is_running = False
    gate.cancel()

    assert was_canceled.result(LONG_S)


def test_an_executor_that_is_aborted_does_not_wait_for_its_running_calls(servers: Servers, client: Client):
    servers.leader.proposer.is_running = False
    executor = client.executor(output="log")
    future: Any = executor.submit(abs, 1)
    eventually(future.running)

    executor._abort()

    assert future.cancelled()
    assert servers.masters[future.job.uid].phase is Phase.CLOSING


def test_an_executor_fails_its_calls_if_no_master_answers():
    with Client("127.0.0.1:9", timeout=0.2) as client, pytest.raises(Unavailable, match="no master answered"):
        client.executor(output="log").submit(abs, 1).result(LONG_S)


def test_the_result_of_a_start_needs_no_further_request(servers: Servers, client: Client, monkeypatch):
    monkeypatch.setattr("tiflow.client.cluster.start_streams.RESULT_S_MAX", LONG_S)
    monkeypatch.setattr("tiflow.client.jobs.job.WAIT_S_MAX", LONG_S)
    started = tiflow.task("builtins:abs")

    for number in range(3):
        started.start(-1)
        assert started.start(number).result() == number

    assert servers.leader.counts.requests == {("SubmitJob", "OK"): 1, ("StartCall", "OK"): 5}


def test_a_client_that_reads_no_results_stops_asking_for_them(servers, client):
    servers.leader.proposer.is_running = False

    def is_awaited() -> bool:
        return same.start(1).uid in servers.masters.clients.awaited

    assert [is_awaited() for _ in range(UNREAD_MAX + 2)] == [True] * UNREAD_MAX + [False] * 2
    assert client.services.starts.result(0, 0) is None
    assert is_awaited()


def test_a_start_by_the_name_of_a_template_equals_the_first_start(servers: Servers, client: Client, monkeypatch):
    monkeypatch.setattr("tiflow.python.signals.declared", ())  # with other tests' signals, it would need an overview
    servers.leader.proposer.is_running = False
    for function in (tiflow.task(abs, retries=2, labels={"a": "b"}), tiflow.workflow(_flow)):
        requests = [servers.masters[function.start(-1).uid].request for _ in range(2)]

        assert replace(requests[0], id="") == replace(requests[1], id="")
    assert servers.leader.counts.requests["StartCall", "OK"] == 2


def test_a_short_call_gets_its_result_before_the_commit_and_is_still_released(servers, client, monkeypatch):
    monkeypatch.setattr("tiflow.master.api.call_streams.HOLD_S", LONG_S)
    assert same.submit(1).result(LONG_S) == 1  # now the leader knows that the function is short
    servers.leader.proposer.is_running = False
    awaited = servers.leader.leader.term.awaited_reports

    future = same.submit(2)
    (fence,) = eventually(lambda: list(awaited))
    (call,) = servers.do(servers.masters.running)
    own = SimpleNamespace(executor_uid=call.lease.seat.executor, incarnation=call.lease.seat.incarnation)

    def report(session: Any = own, result: object = b"\x14", cause: Cause = Cause.SUCCEEDED) -> bool:
        event = pb.TaskEvent(fence=fence, start=1, stop=2, cause=cause, results=msgpack.encode([result]))
        return servers.do(lambda: awaited[fence](session, event))

    assert not report(SimpleNamespace(executor_uid="another", incarnation=own.incarnation))
    assert not report(cause=Cause.RAISED)
    assert not report(result=KeptResult(1_000, "digest"))
    assert report()
    assert future.result(LONG_S) == 20
    eventually(lambda: servers.masters.state.maps[call.owner].acknowledged == 2)  # too early to release the call
    servers.resume()
    eventually(lambda: list(servers.masters.state.calls) == [call.owner])
    assert not awaited


def _flow(number: int) -> int:
    return number


def test_a_template_that_the_leader_has_deleted_is_sent_again(servers: Servers, client: Client):
    started = tiflow.task(abs)
    assert started.start(-1).uid
    eventually(lambda: servers.masters.state.index.ended.size)
    servers.do(partial(servers.masters.advance, 3 * servers.masters.state.bounds.unused_kept_ms))
    assert not servers.masters.state.templates

    assert started.start(-2).uid


def test_a_refused_start_leaves_its_stream_open(servers: Servers, client: Client):
    with pytest.raises(NotFound, match="app shop not found"):
        client.function("shop/missing").start()
    start_command(client, ["true"], items=[1], id="taken")
    with pytest.raises(AlreadyExists):
        start_command(client, ["true"], items=[1], id="taken")

    assert not any(method == "StartJobs" for method, _ in servers.leader.counts.requests)


def test_a_stream_ends_when_its_token_is_revoked(servers: Servers, client: Client):
    start_command(client, ["true"], items=[1])
    assert same.submit(1).result(LONG_S) == 1

    servers.leader.is_revoked = True

    with pytest.raises(Unauthenticated, match="revoked"):
        start_command(client, ["true"], items=[1])
    assert isinstance(same.submit(2).exception(LONG_S), Unauthenticated)


def test_a_principal_has_few_pending_reads_but_any_number_of_streams(servers: Servers, client: Client, monkeypatch):
    monkeypatch.setattr("tiflow.rpc.server.OPEN_STREAMS_MAX", 0)
    monkeypatch.setattr("tiflow.rpc.server.SPARE_STREAMS_MAX", 0)
    monkeypatch.setattr("tiflow.client.cluster.start_streams.RESULT_S_MAX", LONG_S)
    monkeypatch.setattr("tiflow.client.jobs.job.WAIT_S_MAX", LONG_S)
    opened, open_stream = [], Channel.duplex
    monkeypatch.setattr(Channel, "duplex", lambda *given: opened.append(open_stream(*given)) or opened[-1])
    started = tiflow.task("builtins:abs")

    for number in range(5):
        started.start(-1)
        assert started.start(number).result() == number
        assert same.submit(number).result(LONG_S) == number
    assert tiflow.gather(same.map(range(3_000)), LONG_S) == list(range(3_000))

    assert len(opened) == 2, "each connection is used for all its calls"
    assert len(servers.masters.state.index.jobs) == 11
    assert all(stream._stream_id > 5 for stream in opened), "each message has needed a new call"


def test_a_stream_beyond_the_limit_is_not_read_any_further(servers: Servers, client: Client, monkeypatch):
    monkeypatch.setattr("tiflow.rpc.server.OPEN_STREAMS_MAX", 1)
    monkeypatch.setattr("tiflow.rpc.server.SPARE_STREAMS_MAX", 0)
    masters = client.services.masters

    def start(job_id: str) -> StartJobs:
        spec = JobSpec(job_id, TaskSpec(Command(("true",))))
        return StartJobs((SubmitJob(spec, job_id, SystemClock().now_ms()),))

    servers.leader.proposer.is_running = False
    kept, _, _ = masters.open_duplex(start("a"))
    hostile, _, _ = masters.open_duplex(start("b"))
    assert (kept.messages_left, hostile.messages_left) == (math.inf, 0)

    hostile.messages_left = 1
    hostile.send(codec.encode_request(start("unread")), LONG_S)
    for job_id in "cd":
        kept.send(codec.encode_request(start(job_id)), LONG_S)
        assert kept.receive(LONG_S)

    assert set(servers.masters.state.index.jobs) == set("abcd")


def _started_arguments(servers: Servers) -> dict[str, Any]:
    """Return the argument of each job by its id, in the order of the starts."""
    state, found = servers.masters.state, {}
    for uid in sorted(state.index.jobs.values()):
        (item,) = msgpack.decode(payloads.arguments_of(state, state.calls[uid]).items[0])
        found[state.calls[uid].request.id] = _first_argument(item)
    return found


def _command(job_id: str, project: str = "default") -> SubmitJob:
    spec = JobSpec(job_id, TaskSpec(Command(("true",))), project=project)
    return SubmitJob(spec, job_id, SystemClock().now_ms())


def _fail_proposals(servers: Servers, monkeypatch, fails: Callable[[int], Exception | None]) -> None:
    proposer, numbers = servers.leader.proposer, count()
    propose, proposer.is_running = proposer.propose, False

    def failing(*args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        error = fails(next(numbers))
        if error is not None:
            raise error
        return propose(*args, **kwargs)

    monkeypatch.setattr(proposer, "propose", failing)


def test_a_batch_that_was_partly_committed_is_repeated_in_order(servers: Servers, client: Client, monkeypatch):
    monkeypatch.setattr("tiflow.client.starting.batches.QUICK_S", math.inf)
    _fail_proposals(servers, monkeypatch, {10: NotLeader(), 70: Unavailable("full")}.get)

    jobs = tiflow.task("builtins:abs").start_many(range(200))

    assert list(_started_arguments(servers).items()) == [(job.id, number) for number, job in enumerate(jobs)]
    assert all(job.is_new for job in jobs)
    assert servers.leader.counts.requests.total() < 10


def test_the_error_of_a_batch_covers_every_job_that_exists(servers: Servers, client: Client, monkeypatch):
    def refuse_the_repeat(number: int) -> Exception | None:
        if number < 40:
            return None
        servers.leader.is_revoked = True
        return NotLeader()

    monkeypatch.setattr("tiflow.client.starting.batches.QUICK_S", math.inf)
    _fail_proposals(servers, monkeypatch, refuse_the_repeat)

    with pytest.raises(PartlyStarted, match="items 0-31, and may have started items 32-95") as caught:
        tiflow.task("builtins:abs").start_many(range(200))

    error = pickle.loads(pickle.dumps(caught.value))
    ids = error.started | error.uncertain
    assert _started_arguments(servers) == {ids[item]: item for item in range(40)}


def test_a_batch_that_the_leader_cannot_complete_is_never_reported_as_unstarted(servers: Servers, monkeypatch):
    _fail_proposals(servers, monkeypatch, {1: Unavailable("full")}.get)

    with pytest.raises(OutcomeUnknown):
        servers.wait(start_jobs(servers.leader, [_command("a"), _command("b")], Caller(ADA, "host")))

    assert set(servers.masters.state.index.jobs) == {"a"}


def test_the_rights_are_checked_for_each_start_of_a_batch(servers: Servers):
    servers.leader.proposer.is_running = False
    caller = Caller(replace(ADA, projects=("default",)), "host")

    _, foreign = servers.wait(start_jobs(servers.leader, [_command("a"), _command("b", "other")], caller))

    assert isinstance(foreign, PermissionDenied)
    assert set(servers.masters.state.index.jobs) == {"a"}


def test_a_refused_item_does_not_hide_the_other_jobs_of_its_batch(servers: Servers, client: Client, monkeypatch):
    monkeypatch.setattr("tiflow.client.starting.batches.QUICK_S", math.inf)
    _fail_proposals(servers, monkeypatch, dict.fromkeys([2, 3], InvalidArgument("refused twice")).get)

    with pytest.raises(PartlyStarted, match=r"items 0-1, 3-31 .*refused") as caught:
        tiflow.task("builtins:abs").start_many(range(200))

    assert {id: item for item, id in caught.value.started.items()} == _started_arguments(servers)
    assert not caught.value.uncertain


def test_large_arguments_are_divided_among_messages(servers: Servers, client: Client, monkeypatch):
    monkeypatch.setattr("tiflow.rpc.api.codec.REQUEST_BYTES_MAX", 600_000)
    servers.leader.proposer.is_running = False

    assert len(tiflow.task("builtins:len").start_many(["x" * 30_000] * 32)) == 32


def test_a_refused_token_leaves_no_doubt_about_a_batch(servers: Servers, client: Client):
    # If a refusal overtakes the follower's write, grpc.aio replaces it with an internal error, which leaves a doubt.
    servers.leader.is_revoked = servers.leader.reads_before_refusal = True

    with pytest.raises(Unauthenticated):
        client.function("shop/total").start_many([1, 2])


def test_the_items_of_a_slow_generator_do_not_wait_for_a_full_batch(servers: Servers, client: Client, monkeypatch):
    def one_per_minute() -> Iterator[int]:
        for number in range(3):
            yield number
            started.append(len(servers.masters.state.index.jobs))

    started: list[int] = []
    monkeypatch.setattr("tiflow.client.starting.batches.time", SimpleNamespace(monotonic=lambda: 60 * len(started)))
    servers.leader.proposer.is_running = False

    tiflow.task("builtins:abs").start_many(one_per_minute())

    assert started == [0, 2, 3]
