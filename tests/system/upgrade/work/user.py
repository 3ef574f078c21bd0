"""A user's script, which uses only the API of 0.1.0 and so runs with every release: `python user.py FUNCTION`.

`begin` and `queue` leave work in a cluster. `join` and `finish` continue that work with any release.
"""

import enum
import functools
import os
import sys
import threading
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import tiflow
from tests.support.cluster import eventually, leader_overview
from tiflow import signal

WAIT_S = 120
LOCK = threading.Lock()
BOOK = Path(os.environ["BOOK"])


class Size(enum.Enum):
    LARGE = 3


@dataclass
class Parcel:
    size: Size
    label: bytes


class TooHeavy(Exception):
    pass


@functools.cache
def price(size: Size) -> int:
    return 10 * size.value


@tiflow.task(retries=2, retry_on=ConnectionError)
def ship(name: str, parcel: Parcel) -> int:
    with LOCK, BOOK.open("a") as file:
        print(f"ship/{name}", file=file)
    if name == "piano":
        raise TooHeavy(300)
    return price(parcel.size) + len(parcel.label)


@tiflow.workflow
def delivery(parcel: Parcel) -> list:
    try:
        ship("piano", parcel)
    except TooHeavy as error:
        (weight,) = error.args
    first = ship.submit("first", parcel).result()
    tiflow.command(["sh", "-c", "echo ship/command >>$BOOK"])()
    return [weight, first, ship("second", signal("go").result())]


def start(function: str, job_id: str, *args, **options) -> tiflow.Job:
    return client.function(f"shop/{function}").options(id=job_id, **options).start(*args)


def wait_until_waiting(job_id: str, reason: str) -> None:
    def check() -> bool:
        info = client.job(job_id).info()
        if info.ended:
            raise RuntimeError(f"{job_id} has ended: {info.error}")
        return reason in "".join(info.waiting)

    eventually(check, WAIT_S)


def postmortem() -> tiflow.Job:
    (info,) = eventually(lambda: list(client.jobs(function="shop/postmortem")), WAIT_S)
    return client.job(info.id)


def begin() -> None:
    """Run jobs until each has ended, waits, or is halfway."""
    start("charge", "paid", "paid", "valid").wait(WAIT_S)
    start("charge", "declined", "declined", "expired").wait(WAIT_S)
    for name in ("order", "trip", "migration", "trial", "launch"):
        start(name, name)
    start("inbox", "inbox", 0)
    start("copy_rows", "rows", "rows")
    delivery.options(id="delivery").start(Parcel(Size.LARGE, bytes(200_000)))
    for name in ("order", "approval", "trip", "inbox", "delivery", postmortem().id):
        wait_until_waiting(name, "signal go")
    wait_until_waiting("trial", "sleep")
    eventually(lambda: BOOK.read_text().count("halfway") == 2, WAIT_S)
    eventually(lambda: leader_overview(client).archived >= 2, WAIT_S)
    client.admin.raft_snapshot()  # later changes are only in the log


def queue() -> None:
    """Start jobs while all executors are drained."""
    queued = start("charge", "queued", "queued", "valid")
    start("write", "dependent", "dependent", [queued, client.job("paid")])
    start("write", "soon", "soon", 1, delay=20)
    start("write", "tomorrow", "tomorrow", delay="24h")
    start("parse", "unparsable", "12x")
    start("sync", "sync", "ada")
    parcel = Parcel(Size.LARGE, bytes(300_000))
    ship.options(id="unique", unique="van").start("unique", parcel)
    ship.options(id="map").start_map(["a", "b"], [parcel, Parcel(Size.LARGE, b"")])
    tiflow.command(["sh", "-c", "echo command >>$BOOK"], id="command").start()
    client.schedules.backfill("shop.report", "2016-01-01", "2024-12-31")
    client.job("approval").signal("go", "approved")
    client.job("delivery").signal("go", Parcel(Size.LARGE, b"1"))
    eventually(lambda: leader_overview(client).metadata.behind == 0, WAIT_S)


def join_stored_version() -> None:
    """A decorator that an earlier release has deployed joins a job with other arguments."""
    assert client.function("shop/sync").start("bob").id == "sync"


def join() -> None:
    """Repeat the starts with `unique` keys while their jobs are still queued."""
    assert client.function("shop/sync").options(if_exists="join").start("bob").id == "sync"
    assert ship.options(unique="van", if_exists="join").start("again", Parcel(Size.LARGE, b"")).id == "unique"


def check_schedule() -> None:
    """The schedule still starts runs, and has started no time twice."""

    def times() -> list:
        return [job.scheduled_at for job in client.jobs(function="shop/tick") if job.state == "succeeded"]

    earlier = len(times())
    eventually(lambda: len(times()) >= earlier + 2, WAIT_S)  # one run may have been queued
    client.schedules.pause("shop.tick")
    found = times()
    assert len(found) == len(set(found)), found


def finish() -> None:
    sys.path.append(str(Path(__file__).with_name("shop")))
    from shop import Declined, Receipt

    for name in ("order", "trip", "inbox", postmortem().id):
        client.job(name).signal("go", "yes")
    client.job("trial").cancel()

    receipt = Receipt(Decimal("9.90"), b"NORTH" * 100_000)
    results = {
        "paid": receipt,
        "queued": receipt,
        "dependent": [receipt, receipt],
        "order": [True, 51, receipt, [1, 2], 7, 7, "approved"],
        "trip": [51, receipt, [1, 2], 7, "yes"],
        "delivery": [300, 200_030, 31],
        "rows": True,
        "migration": True,
        "inbox": 2,
        "sync": "ada",
        "unique": 300_030,
        "soon": 1,
        postmortem().id: None,
    }
    for name, expected in results.items():
        result = client.job(name).result(WAIT_S)
        assert result == expected, f"{name}: {result!r:.300}"
    assert list(client.job("map").results()) == [300_030, 30]
    assert client.job("order").get("status") == "paid"
    states = {"command": "succeeded", "trial": "canceled", "unparsable": "failed", "declined": "failed"}
    assert {name: client.job(name).wait(WAIT_S).state for name in states} == states
    try:
        client.job("declined").result()
    except Declined as error:
        code = error.code
    assert code == 51

    check_schedule()
    eventually(lambda: "report/2024" in BOOK.read_text(), WAIT_S)
    eventually(lambda: [job.id for job in client.jobs() if not job.ended] == ["tomorrow"], WAIT_S)
    eventually(lambda: leader_overview(client).metadata.behind == 0, WAIT_S)
    assert leader_overview(client).metadata.state == "available"


if __name__ == "__main__":
    with tiflow.connect() as client:
        globals()[sys.argv[1]]()
