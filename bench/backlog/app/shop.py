"""The deployed app. Only `ping` and `report` can run while the executors of the pool are drained."""

import time

import tiflow

POOL = ["pool=bulk"]
per_customer = tiflow.Limit("per-customer", concurrency=1, key="customer")


@tiflow.task(selectors=POOL, retries=3)
def send(customer: str, order: int) -> None:
    pass


@tiflow.task(selectors=POOL, retries=3)
def mail(customer: str, order: int) -> None:
    time.sleep(0.1)


@tiflow.task(selectors=POOL, retries=3, backoff="12h")
def fail(customer: str, order: int) -> None:
    raise ConnectionError("the mail service is down")


@tiflow.task(selectors=POOL, retries=3, limit=per_customer)
def sync(customer: str, order: int) -> None:
    pass


@tiflow.workflow(selectors=POOL)
def approve(customer: str, order: int) -> None:
    tiflow.signal("approved").result()


@tiflow.task
def ping() -> None:
    pass


@tiflow.task
def report() -> None:
    """Keep an executor busy. Only an executor with a running task gives up its lease when it is not renewed."""
    time.sleep(3_600)
