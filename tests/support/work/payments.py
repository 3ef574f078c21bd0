"""Jobs whose steps write their keys and fencing tokens into the books of another system."""

import os
import time
from pathlib import Path

import tiflow


@tiflow.task
def charge(books: str, what: str) -> None:
    step = tiflow.current()
    with open(books, "a") as file:
        print(what, step.key, step.fence, file=file)


def charge_and_wait(books: str) -> None:
    """A task of an ordinary job."""
    charge(books, f"task-{os.environ['TIFLOW_INDEX']}")
    while not Path(f"{books}.end").exists():
        time.sleep(0.02)


def charge_line(line: str) -> None:
    """A task of a schedule. Its item has the arguments."""
    charge(*line.split())


@tiflow.workflow
def fee(books: str) -> int:
    charge(books, f"grandchild-{os.environ['TIFLOW_JOB_ID']}")
    return 1  # a rebuild loses every result but None


@tiflow.workflow
def payment(books: str) -> None:
    charge(books, "child")
    fee.submit(books).result()
    tiflow.signal("end").result()


@tiflow.workflow
def order(books: str) -> None:
    tiflow.signal("go").result()
    charge(books, "parent")
    tiflow.gather([charge.submit(books, "submitted"), *charge.map([books] * 2, ["mapped-0", "mapped-1"])])
    payment.options(id="payment").submit(books).result()
