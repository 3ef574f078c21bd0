"""The deployed app. It must also run on the previous release."""

import tiflow
from bench.production import work

work.load_app()


@tiflow.task(timeout=work.TIMEOUT_S, retries=work.RETRIES)
def handle(order: dict) -> None:
    work.handle(order)


@tiflow.task(timeout=work.TIMEOUT_S, retries=work.RETRIES)
def export(order: dict) -> None:
    work.export(order)


@tiflow.task(timeout=work.TIMEOUT_S, retries=work.RETRIES)
def render(order: dict) -> str:
    return work.render(order)


@tiflow.task(timeout=work.TIMEOUT_S, retries=work.RETRIES)
def block(order: dict) -> None:
    work.block(order)


@tiflow.workflow
def fulfill(order: dict) -> None:
    for _ in range(work.STEPS):
        handle(order)
