"""The app on tiflow."""

import slow_import  # noqa: F401

import tiflow


@tiflow.task
def echo(number: int) -> int:
    return number


def call(number: int) -> int:
    return echo.start(number).result(timeout=120)
