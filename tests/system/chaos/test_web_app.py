"""The Django example gets requests while it is deployed again, and while gunicorn, leaders and executors die.

TIFLOW_SHOP_SIZE=full sends 20,000 requests instead of 200 (`make test-all ONLY=long-faults`).
"""

import os
import re
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPException
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.cluster import Cluster, eventually
from tests.support.web_apps import WebApp

CONCURRENCY = 4  #: of the limit `mail` in the example; the cluster has twice as many slots
HELD = 4 * CONCURRENCY  #: the first orders; their mails wait until the test has seen the concurrency reached
PRICE_CENTS = 1_250
MAIL_BACKEND = Path(__file__).with_name("recording_mail.py")


class Size(NamedTuple):
    requests: int
    rounds: int  #: each round has every kind of fault once
    rate: int  #: starts in a window
    window_s: int
    mail_s: float  #: time that sending takes


SIZES = {"small": Size(200, 1, 30, 3, 0.1), "full": Size(20_000, 10, 150, 5, 0.02)}


@dataclass
class Call:
    customer: str
    order: int
    version: int
    start_s: float
    end_s: float


def recorded_calls(record: Path) -> list[Call]:
    calls: dict[str, Call] = {}
    for line in record.read_text().splitlines():
        at_s, id, customer, order, version = line.split()
        call = calls.setdefault(id, Call(customer, int(order), int(version), float(at_s), 0))
        call.end_s = float(at_s)
    return list(calls.values())


def most_at_once(calls: Iterable[Call]) -> int:
    changes = [change for call in calls for change in ((call.start_s, 1), (call.end_s, -1))]
    return max(accumulate(change for _, change in sorted(changes)))


def most_starts(calls: Iterable[Call], window_s: float) -> int:
    starts = sorted(call.start_s for call in calls)
    return max(bisect_left(starts, start + window_s) - position for position, start in enumerate(starts))


class Faults:
    def __init__(self, cluster: Cluster, app: WebApp) -> None:
        self._cluster, self._app = cluster, app
        self.version = 0
        self._executors_killed = 0

    def deploy(self) -> None:
        self.version += 1
        source = re.sub(r"VERSION = 0", f"VERSION = {self.version}", MAIL_BACKEND.read_text())
        (self._app.root / MAIL_BACKEND.name).write_text(source)
        self._app.deploy()

    def restart_gunicorn(self) -> None:
        self._app.kill_server()
        self._app.start_server()

    def kill_leader(self) -> None:
        leader = self._cluster.wait_leader()
        self._cluster.kill(leader)
        self._cluster.wait_leader(other_than=leader)
        self._cluster.restart(leader)

    def kill_executor(self) -> None:
        self._executors_killed += 1
        name = self._cluster.executors[self._executors_killed % 2]
        self._cluster.kill_host(name)
        self._cluster.restart(name)


def test_accepted_orders_get_their_invoices_within_the_limits(new_cluster: Callable[..., Cluster], tmp_path: Path):
    size = SIZES[os.environ.get("TIFLOW_SHOP_SIZE", "small")]
    cluster = new_cluster(executors=2, slots=CONCURRENCY)
    client = cluster.client()
    record = tmp_path / "data/record"
    env = {"SHOP_EMAIL_BACKEND": "recording_mail.Backend", "MAIL_S": str(size.mail_s)}
    accepted: list[tuple[dict[str, Any], int]] = []  #: the answers, with the ordered quantities

    def order(number: int) -> None:
        """Neighboring orders have the same customer, so that they would run together without its limit."""
        form = {"customer": f"c{number // 2 % 50}@example.com", "quantity": 1 + number % 997}
        if number < HELD:
            form["customer"] = f"held{number // 2}@example.com"
        answer = eventually(lambda: app.request("/orders", form=form), 60, retry=(OSError, HTTPException))
        accepted.append((answer, form["quantity"]))

    def wait_for_record(sent: int) -> None:
        """Each invoice takes four lines."""
        eventually(lambda: record.read_bytes().count(b"\n") >= sent * 4, 120, every_s=0.25)

    with WebApp("django-shop", cluster, tmp_path, env) as app, ThreadPoolExecutor(8) as customers:
        faults = Faults(cluster, app)
        app.python("manage.py", "migrate")
        faults.deploy()
        client.limits.set("mail", rate=f"{size.rate}/{size.window_s}s")
        app.start_server()
        began_s = time.monotonic()
        plan = [faults.restart_gunicorn, faults.kill_leader, faults.deploy, faults.kill_executor] * size.rounds
        share = size.requests // (len(plan) + 2)
        list(customers.map(order, range(share)))
        eventually(lambda: record.exists() and record.read_text().count("held") >= CONCURRENCY, 120)
        record.with_name("release").touch()
        for position, fault in enumerate(plan, 1):  # each fault meets both requests and running calls
            orders = customers.map(order, range(position * share, (position + 1) * share))
            wait_for_record(position * share - share // 2)
            fault()
            list(orders)
        list(customers.map(order, range((len(plan) + 1) * share, size.requests)))

        invoices = [answer["invoice"] for answer, _ in accepted]
        client.function("shop/tiflow_outbox_retry").start().result(timeout="5m")  # so that every job exists
        totals = customers.map(lambda id: client.job(id).result(timeout="5m"), invoices)
        assert list(totals) == [quantity * PRICE_CENTS for _, quantity in accepted]
        answer, quantity = accepted[0]
        assert app.request(f"/orders/{answer['order']}")["total_cents"] == quantity * PRICE_CENTS

    calls = recorded_calls(record)
    by_customer = defaultdict(list)
    for call in calls:
        by_customer[call.customer].append(call)
    starts = most_starts(calls, size.window_s)
    print(f"{len(calls)} calls in {time.monotonic() - began_s:.0f} s; at most {starts} starts in a window")
    assert len({answer["order"] for answer, _ in accepted}) == size.requests
    assert {answer["order"] for answer, _ in accepted} <= {call.order for call in calls}
    repeated = len(calls) - len({call.order for call in calls})
    assert repeated <= CONCURRENCY * size.rounds, "only the calls of a killed executor may run again"
    assert most_at_once(calls) == CONCURRENCY
    assert max(map(most_at_once, by_customer.values())) == 1
    # The rate limits grants. A call begins some time after its grant, and holds its share of the concurrency until
    # then, so that many calls of the previous window can begin in this one.
    assert size.rate <= starts <= size.rate + CONCURRENCY
    assert {calls[0].version, calls[-1].version} == {1, faults.version}
