"""An app that uses only the API of 0.1.0. Each task records its effect in the file that `BOOK` names."""

import asyncio
import os
import random
import time
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import tiflow

BOOK = Path(os.environ["BOOK"])
OUTAGE = BOOK.with_name("outage")  #: exists once the old release's master has stopped
UPGRADED = BOOK.with_name("upgraded")  #: exists once its executor has stopped too


@dataclass
class Order:
    items: frozenset
    file: PurePosixPath
    records: tuple


def wait_for(file: Path) -> None:
    while not file.exists():
        time.sleep(0.05)


@tiflow.task
def write(line: str, value=None):
    with BOOK.open("a") as file:
        print(line, file=file)
    print("wrote", line)
    return value


@tiflow.task
def noise(seed: int) -> bytes:
    return random.Random(seed).randbytes(2_000_000)


@tiflow.task
def size(value) -> int:
    return len(value)


@tiflow.task
def refuse() -> None:
    raise KeyError("no such card")


@tiflow.task(secrets={"BANK": "default/bank"})
def bank() -> str:
    return os.environ["BANK"]


@tiflow.task(retries=1_000)
def flaky() -> str:
    if not UPGRADED.exists():
        raise tiflow.Retry(after=1)
    return "recovered"


@tiflow.task(cron="0 0 29 2 *")
def report() -> str:
    return "reported"


@tiflow.task
def attempt():
    return tiflow.current()


@tiflow.task
def records() -> list:
    client = tiflow.connect()
    job = client.job(tiflow.current().job_id)
    return [job.info(), *job.tasks(), *client.apps.list()]


def own_values() -> list:
    """Run steps whose recorded results contain objects of tiflow's own classes."""
    values = [attempt(), records()]
    try:
        tiflow.command(["sh", "-c", "exit 3"])()
    except tiflow.TaskFailed as error:
        values.append(error)
    return values


@tiflow.workflow
def child() -> None:
    write("order/child")


@tiflow.workflow
def order(order: Order) -> list:
    stamp = tiflow.uuid(), tiflow.now()
    recorded_stamp = write("order/charged", stamp)
    receipt, values = noise(1), own_values()
    size([order, receipt, values])
    child()
    try:
        refuse()
    except KeyError:
        write("order/refused")
    tiflow.sleep(0.01)
    parcel = tiflow.signal("go").result()
    write("order/mailed")
    return [stamp == recorded_stamp, size(receipt), parcel, values[0].job_id]


@tiflow.workflow
async def trip() -> list:
    both = await asyncio.gather(write("trip/flight", 1), write("trip/hotel", 2))
    return [*both, await tiflow.signal("go")]


@tiflow.workflow
def relay() -> int:
    """In each round, pass on the values that the earlier rounds have recorded. The test upgrades between rounds, so
    each value becomes an argument only under a later release than the one that has recorded it."""
    earlier = []
    rounds = 0
    while True:
        write(f"relay/{rounds}", earlier)
        earlier = [*earlier, own_values()]
        rounds += 1
        if tiflow.signal(f"round-{rounds}").result() == "end":
            return size(earlier)


@tiflow.task
def end_in_outage(how: str) -> str:
    """End when no master can acknowledge it."""
    write(f"spooled/{how}")
    wait_for(OUTAGE)
    if how == "failure" or (how == "retry" and tiflow.current().attempt == 1):
        raise KeyError(f"spooled {how}")
    if how == "snooze" and not UPGRADED.exists():
        raise tiflow.Snooze(0.1)
    return f"spooled {how}"


@tiflow.task(timeout=3, grace="10m")
def time_out_in_outage() -> None:
    """Clean up until the master has stopped, however early the timeout comes."""
    try:
        write("spooled/timeout")
        time.sleep(3_600)
    finally:
        wait_for(OUTAGE)


@tiflow.task
def copy_rows(name: str) -> str:
    """Run until the executor stops, and continue from a checkpoint."""
    current = tiflow.current()
    if current.checkpoint is None:
        current.save("halfway")
        write(f"{name}/halfway")
        time.sleep(3_600)
    write(f"{name}/done")
    return current.checkpoint


@tiflow.workflow
def migration() -> str:
    write("migration/begun")
    return copy_rows("migration")
