"""The options of `tiflow.task`."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from tiflow.base.values import parse_duration_ms
from tiflow.client.options import check_name
from tiflow.errors import InvalidArgument
from tiflow.spec.model import ATTEMPTS_MAX, Limits, PlacementPolicy, RetryPolicy

DURATION_MS_MAX = 365 * 86_400_000
_RESOURCES = ("cpu", "memory", "gpu")


class CallOptions(TypedDict, total=False):
    """Options of `tiflow.task` and `Task.options`. Each one is optional, and None restores its default."""

    #: how often a call runs again after an exception in `retry_on`, a crash or a timeout. By default exceptions are
    #: not retried, and the others as in `[job-backoff]` of the masters' settings
    retries: int | None
    #: exceptions that are retried, with their subclasses; `Exception` by default. Needs `retries`
    retry_on: type[BaseException] | tuple[type[BaseException], ...] | None
    #: delay before the first retry, in seconds or as in ``"500ms"``; each further one is twice as long. By default
    #: as in `[job-backoff]`
    backoff: float | str | None
    timeout: float | str | None  #: run time limit per attempt, in seconds or as in ``"30s"``; unlimited by default
    cpu: float | None  #: cores that each call needs
    memory: int | str | None  #: memory that each call needs, in bytes or as in ``"4GiB"``
    gpu: int | None  #: GPUs that each call needs
    resources: Mapping[str, float | str] | None  #: other resources that each call needs, such as ``{"license": 1}``
    priority: int | None  #: 0 to 100; calls with a higher priority run first; 50 by default
    project: str | None  #: as in `CommonOptions`, like the following ones
    selectors: Sequence[str] | None
    placement: PlacementPolicy | None
    limits: Limits | None
    secrets: Mapping[str, str] | None
    env: Sequence[str] | str | os.PathLike[str] | None
    working_dir: str | os.PathLike[str] | None
    max_workers: int | None  #: maximum number of calls of this process that run at the same time
    output: str | None  #: "show", the default, prints the output of the calls in this process; "log" only logs it


def pool_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Translate `CallOptions` to `PoolOptions`. Raises TypeError and InvalidArgument."""
    for name in options:
        check_name(name, CallOptions.__annotations__)
    given = {name: value for name, value in options.items() if value is not None}
    given["retry"] = _retry(given.pop("retries", None), given.pop("retry_on", None), given.pop("backoff", None))
    if "timeout" in given:
        given["timeout_s"] = _seconds(given.pop("timeout"), "timeout", 1, DURATION_MS_MAX)
    if amounts := {name: given.pop(name) for name in _RESOURCES if name in given}:
        others = given.get("resources", {})
        given["resources"] = {**others, **amounts} if isinstance(others, Mapping) else others
    return given


def _retry(retries: Any, retry_on: Any, backoff: Any) -> RetryPolicy:
    if retries is not None and (type(retries) is not int or not 0 <= retries < ATTEMPTS_MAX):
        raise InvalidArgument(f"retries = {retries!r:.80}: must be a whole number from 0 to {ATTEMPTS_MAX - 1}")
    kinds: tuple[Any, ...] = ()
    if retry_on is not None:
        kinds = retry_on if isinstance(retry_on, tuple) else (retry_on,)
        if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
            raise InvalidArgument(
                f"retry_on = {retry_on!r:.80}: must be a class of exceptions or a tuple of them, as after `except`"
            )
        if retries is None:
            raise InvalidArgument(f"retry_on = {retry_on!r:.80}: has no effect alone; add retries=3, for example")
    return RetryPolicy(
        attempts=None if retries is None else retries + 1,
        backoff_s=None if backoff is None else _seconds(backoff, "backoff", 0, 3_600_000),
        backoff_multiplier=None if backoff is None else 2,
        retry_on=tuple(f"{kind.__module__}:{kind.__qualname__}" for kind in kinds),
    )


def _seconds(value: Any, key: str, minimum_ms: int, maximum_ms: int) -> float:
    text = f"{value:.3f}s" if type(value) in (int, float) and value >= 0 else value
    return parse_duration_ms(text, key, minimum_ms, maximum_ms) / 1_000
