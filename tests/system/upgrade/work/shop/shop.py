"""An app that uses only the API of 0.1.0. Each task records its effect in the file that `BOOK` names."""

import asyncio
import os
import threading
import traceback
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import tiflow
from tiflow.types import JobInfo


@dataclass
class Receipt:
    total: Decimal
    scan: bytes


class Declined(Exception):
    def __init__(self, card: str, code: int) -> None:
        super().__init__(f"{card} was declined")
        self.code = code


@tiflow.task
def write(line: str, value=None):
    with open(os.environ["BOOK"], "a") as file:
        print(line, file=file)
    return value


@tiflow.task(secrets={"BANK": "default/bank"}, timeout="10m", concurrency=2)
def charge(name: str, card: str) -> Receipt:
    write(f"{name}/{card}")
    if card == "expired":
        raise Declined(card, 51)
    return Receipt(Decimal("9.90"), os.environ["BANK"].upper().encode() * 100_000)


@tiflow.task
def alert(event) -> None:
    write(f"alert/{event['args'][0]}")


@tiflow.task(on_failure=alert)
def parse(text: str) -> int:
    return int(write(f"parse/{text}", text))


@tiflow.task
def copy_rows(name: str) -> bool:
    """Stop halfway until a drain ends the attempt. Return whether the key is the same, and the fence has risen."""
    attempt = tiflow.current()
    first_row, key, fence = attempt.checkpoint or (0, attempt.key, attempt.fence)
    for row in range(first_row, 4):
        if row == 2 and first_row == 0:
            write(f"{name}/halfway")
            threading.Event().wait()
        write(f"{name}/{row}")
        attempt.save((row + 1, key, fence))
    return attempt.key == key and attempt.fence > fence


@tiflow.task(unique="sync")
def sync(user: str) -> str:
    return write(f"sync/{user}", user)


@tiflow.task(cron="0 0 29 2 *")
def report(day: datetime = tiflow.SCHEDULED) -> None:
    write(f"report/{day.year}")


@tiflow.task(cron="*/3 * * * * *")
def tick() -> None:
    pass


@tiflow.workflow
def approval(name: str) -> str:
    write(f"{name}/asked")
    return tiflow.signal("go").result()


@tiflow.workflow
def order() -> list:
    stamp = tiflow.now(), tiflow.uuid()
    recorded_stamp = write("order/stamp", stamp)
    try:
        charge("order", "expired")
    except Declined as error:
        code = error.code
    receipt = charge("order", "valid")
    parts = write.map(["order/part1", "order/part2"], [1, 2])
    invoice = write.start("order/invoice", 7)
    copy = write("order/copy", invoice)
    child = approval.options(id="approval").submit("order")
    tiflow.gather(parts)
    tiflow.sleep(0.01)
    tiflow.publish("status", "paid")
    tiflow.signal("go").result(timeout=86_400)
    write("order/mailed", receipt)
    return [stamp == recorded_stamp, code, receipt, tiflow.gather(parts), invoice.result(), copy, child.result()]


@tiflow.workflow
async def trip() -> list:
    error, receipt = await asyncio.gather(charge("trip", "expired"), charge("trip", "valid"), return_exceptions=True)
    async with asyncio.TaskGroup() as group:
        rooms = [group.create_task(write(f"trip/room{number}", number)) for number in (1, 2)]
    ticket = write.start("trip/ticket", 7)
    await ticket
    await asyncio.sleep(0.01)
    async with asyncio.timeout(86_400):
        answer = await tiflow.signal("go")
    return [error.code, receipt, [room.result() for room in rooms], await write("trip/mailed", ticket), answer]


@tiflow.task
def misbehave(how: str) -> None:
    if how == "crash":
        os._exit(3)
    if how == "hang":
        threading.Event().wait()
    raise ValueError(how)


@tiflow.workflow
def doomed(how: str) -> None:
    misbehave.submit(how).result()


@tiflow.task
def describe(job_id: str) -> JobInfo:
    return tiflow.connect().job(job_id).info()


@tiflow.workflow
def postmortem(event) -> None:
    """Pass values that tiflow has created to steps. A replay fails if a release has changed one of these values."""
    write("postmortem/event", [event, tiflow.current().key, charge, charge.options(retries=1)])
    write("postmortem/info", describe("launch"))
    failures = {
        "crash": lambda: misbehave.submit("crash").result(),
        "timeout": lambda: misbehave.options(timeout=0.1)("hang"),
        "command": tiflow.command(["false"]),
        "child": lambda: doomed.submit("crash").result(),
        "job": lambda: misbehave.start("raise").result(),
        "expired": lambda: misbehave.options(selectors=["nowhere"], expires=1).start("raise").result(),
        "signal": lambda: tiflow.signal("never").result(timeout=0.01),
    }
    for name, fail in failures.items():
        try:
            fail()
        except (tiflow.TaskFailed, tiflow.Canceled, ValueError, TimeoutError) as error:
            write(f"postmortem/{name}", [error, str(error), traceback.format_exc()])
    tiflow.signal("go").result()
    write("postmortem/closed")


@tiflow.task(on_failure=postmortem)
def launch() -> None:
    raise Declined("launch", 5)


@tiflow.workflow
def migration() -> bool:
    write("migration/begun")
    return copy_rows("migration")


@tiflow.workflow
def inbox(number: int) -> int:
    write(f"inbox/{number}")
    if number == 1:
        tiflow.signal("go").result()
    if number < 2:
        tiflow.continue_as_new(number + 1)
    return number


@tiflow.workflow
def trial() -> None:
    write("trial/opened")
    try:
        tiflow.sleep("24h")
    finally:
        write("trial/closed")
