"""The deployed app. It must also run on the previous release."""

import time
from contextlib import suppress

import tiflow
from bench.production import work

work.load_app()


@tiflow.task(timeout=work.TIMEOUT_S, retries=work.RETRIES)
def handle(order: dict) -> None:
    work.handle(order)


@tiflow.task(retries=work.RETRIES)
def handle_untimed(order: dict) -> None:
    work.handle(order)


@tiflow.task(timeout=work.TIMEOUT_S)
def block(order: dict) -> None:
    work.block(order)


@tiflow.workflow
def timed(order: dict, steps: int = work.STEPS) -> None:
    for _ in range(steps):
        handle(order)


@tiflow.workflow
def untimed(order: dict) -> None:
    for _ in range(work.STEPS):
        handle_untimed(order)


@tiflow.workflow
def blocked(order: dict) -> None:
    block(order)


@tiflow.workflow
def saga(order: dict, waits: int, wait_s: float) -> None:
    try:
        for _ in range(waits):
            tiflow.sleep(wait_s)
    finally:
        handle(order)


def _note_time(path: str) -> None:
    """Write when the function has first got here. This is no step, because a step would need a slot."""
    with suppress(FileExistsError), open(path, "x") as file:
        file.write(str(time.time()))


@tiflow.workflow
def listen(path: str, timeout_s: float, cleanup: dict) -> None:
    try:
        tiflow.signal("go").result(timeout=timeout_s)
    except TimeoutError:
        pass
    except tiflow.Canceled:
        _note_time(path)
        handle(cleanup)
        raise
    _note_time(path)
