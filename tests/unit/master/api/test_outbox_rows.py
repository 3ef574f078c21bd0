"""An outbox row never becomes a second job, and a row that has only waited still starts.

The real delivery and a real table meet the real actions of the scheduler, which has room for two receipts.
"""

from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

import tiflow
from tests.unit.sched.support import Cluster
from tiflow.errors import OutcomeUnknown, Rejected, ResourceExhausted, Unavailable
from tiflow.master.admission import admission, starting
from tiflow.master.replica.proposer import log_time_of
from tiflow.outbox import delivery, writing
from tiflow.rpc.api.request import Refusal
from tiflow.rpc.api.starts import StartAnswer, StartCall
from tiflow.sched.actions.archive import delete_job
from tiflow.spec.model import DAY_MS, Command, JobSpec, TaskSpec
from tiflow.sqlalchemy import Outbox


@tiflow.task
def work(): ...


class Shop:
    """An outbox, and the client through which it reaches the scheduler."""

    def __init__(self, engine):
        self.cluster = Cluster(receipts_max=2)
        self.cluster.join()
        self.engine = engine
        self.outbox = Outbox(engine, sa.MetaData(), key="secret")
        self.outbox.table.create(engine)
        self.started = {}  #: the id of each job that was ever created, by uid
        self.answer = self.admit
        masters, clock = SimpleNamespace(given_addresses=()), SimpleNamespace(now_ms=self.now_ms)
        self.services = SimpleNamespace(starts=self, masters=masters, clock=clock)

    def now_ms(self):
        return self.cluster.clock.wall_ms

    def start(self, message, note_repeat):
        return tuple(self.answer(request) for request in message.starts)

    def admit(self, request):
        at_ms = log_time_of(request.token_at_ms, self.cluster.clock)
        token = starting.token_of(request.token, at_ms, request.new_id)
        admitted = admission.admit(JobSpec(request.new_id, TaskSpec(Command(("true",)))), "")
        try:
            receipt = self.cluster.run(starting.start, admitted, token)
        except Rejected as error:
            return StartAnswer(refusal=Refusal(type(error).__name__, str(error)))
        self.started[receipt.uid] = receipt.job_id
        return StartAnswer(receipt.uid, receipt.job_id)

    def lose_answer(self, request):
        self.admit(request)
        raise OutcomeUnknown("no answer")

    def write(self, job_id):
        with Session(self.engine) as session, session.begin():
            self.outbox.start(session, work.options(id=job_id))
            session.info.clear()  # keeps the relay out

    def deliver(self, job_id, answer=None, allow_old=False):
        self.answer = answer or self.admit
        with self.outbox._open_table() as table:
            rows = [row for row in table.read_page("", 0) if row.job_id == job_id]
            failed = delivery.Delivery(self, ["secret"], allow_old).deliver(table, rows)
        return [str(error) for _, error in failed]

    def finish_and_delete(self, job_id):
        self.cluster.report(self.cluster.state.index.jobs[job_id])
        self.cluster.run(delete_job, job_id)

    def be_busy(self):
        """Displace all receipts."""
        for number in range(3):
            self.cluster.advance(5_000)
            self.write(f"other-{number}")
            assert self.deliver(f"other-{number}") == []

    def count(self, job_id):
        return list(self.started.values()).count(job_id)


class Function:
    """Replaces `NamedFunction`, which would upload the arguments."""

    def __init__(self, client, name, options, target, _is_prepared):
        self.name, self.id = name, options["id"]

    def _add(self, batch, args, kwargs):
        def request(id, token, at_ms):
            return StartCall(self.name, None, id, token, at_ms)

        batch.waiting.append(delivery.NewJob(self.id, self.name, request))


@pytest.fixture
def shop(tmp_path, monkeypatch):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    shop = Shop(engine)
    monkeypatch.setenv("TIFLOW_APP", "shop")
    monkeypatch.setattr(delivery, "NamedFunction", Function)
    monkeypatch.setattr(delivery, "now_ms", shop.now_ms)
    monkeypatch.setattr(writing, "now_ms", shop.now_ms)
    shop.write("order")
    yield shop
    engine.dispose()


def be_down(request):
    raise Unavailable("no leader")


def be_full(request):
    return StartAnswer(refusal=Refusal(ResourceExhausted.__name__, "full"))


def test_a_row_that_outlives_its_job_and_its_receipt_is_refused_until_an_operator_allows_it(shop):
    with pytest.raises(OutcomeUnknown):
        shop.deliver("order", shop.lose_answer)
    shop.finish_and_delete("order")
    shop.be_busy()

    for _ in range(2):
        (error,) = shop.deliver("order")
        assert "may have run already" in error
    assert shop.count("order") == 1

    assert shop.deliver("order", allow_old=True) == []
    assert shop.count("order") == 2


def test_a_refusal_does_not_hide_a_send_that_was_made_at_the_same_time(shop):
    def be_full_after_other_send(request):
        with pytest.raises(OutcomeUnknown):
            shop.deliver("order", shop.lose_answer)
        return be_full(request)

    assert shop.deliver("order", be_full_after_other_send) == ["full"]
    shop.finish_and_delete("order")
    shop.be_busy()

    shop.deliver("order")
    assert shop.count("order") == 1


def test_a_row_whose_job_is_kept_needs_no_receipt(shop):
    with pytest.raises(OutcomeUnknown):
        shop.deliver("order", shop.lose_answer)
    shop.be_busy()

    assert shop.deliver("order") == []
    assert shop.count("order") == 1


def test_a_row_that_has_waited_through_an_outage_and_a_full_project_starts_on_a_busy_cluster(shop):
    with pytest.raises(Unavailable):
        shop.deliver("order", be_down)
    assert shop.deliver("order", be_full) == ["full"]
    shop.be_busy()

    assert shop.deliver("order") == []
    assert shop.count("order") == 1


@pytest.mark.parametrize("has_arrived", [False, True])
def test_time_alone_does_not_make_an_unanswered_send_doubtful(shop, has_arrived):
    def get_lost(request):
        raise OutcomeUnknown("no answer")

    with pytest.raises(OutcomeUnknown):
        shop.deliver("order", shop.lose_answer if has_arrived else get_lost)
    if has_arrived:
        shop.finish_and_delete("order")
    shop.cluster.advance(3 * DAY_MS)

    assert shop.deliver("order") == []
    assert shop.count("order") == 1
