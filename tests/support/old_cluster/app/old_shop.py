"""The app of an old cluster. Every task prints a line that is the same for all orders."""

import time

import tiflow

INVOICE_BYTES = 17_000  #: too large for the log, so an invoice becomes a blob


@tiflow.task(timeout=300)
def send(order: str, text: str = "") -> str:
    print("sent the confirmation")
    return order


@tiflow.task(timeout=300)
def render(order: str) -> bytes:
    print("rendered the invoice")
    return order.encode().ljust(INVOICE_BYTES)


@tiflow.task(timeout=300)
def charge(order: str) -> None:
    print("charging the card")
    raise ConnectionError("the payment service did not answer")


@tiflow.task(timeout=300)
def refund(order: str) -> None:
    print("refunding the payment")
    raise LookupError("the payment is unknown")


@tiflow.task
def reserve() -> bool:
    return True


@tiflow.workflow
def follow_up(order: str) -> str:
    reserve()  # The step has no arguments, because a replay compares their digest, which a copy would not match.
    tiflow.signal("reply").result(timeout="30d")
    return send(order)


@tiflow.task(lease="5s")  # By default, the task would soon get a long lease, which hides a silence.
def watch() -> None:
    """Keep an executor busy. Only an executor with a running task gives up its lease when it is not renewed."""
    time.sleep(24 * 3_600)
