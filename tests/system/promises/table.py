"""Turns each promise into a row of tests, with one cell for each way. docs/generate.py reads `PROMISES`."""

import functools
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import pytest

from tests.system.promises.ways import WAYS, Way
from tiflow.errors import FailedPrecondition, InvalidArgument, TaskFailed

REFUSALS = (InvalidArgument, FailedPrecondition, TaskFailed)  #: only a worker can refuse some calls by name
Reasons = Mapping[type[Way], str]


class Promise(NamedTuple):
    title: str
    text: str
    refused: Reasons  #: the ways that refuse the promise, each with a part of the error's message
    left_out: Reasons  #: the cells that cannot exist, or that eager mode does not enforce, each with its reason


PROMISES: list[Promise] = []


def promise(title: str, *, refused: Reasons | None = None, left_out: Reasons | None = None) -> Callable[..., Any]:
    """Run a test in every way. Its docstring states the promise. In a way that is `refused`, the test must raise."""

    def decorate(test: Callable[..., None]) -> Any:
        row = Promise(title, test.__doc__ or "", refused or {}, left_out or {})
        PROMISES.append(row)

        @functools.wraps(test)
        def cell(way: Way, **fixtures: Any) -> None:
            if type(way) in row.refused:
                with pytest.raises(REFUSALS, match=re.escape(row.refused[type(way)])):
                    test(way, **fixtures)
            else:
                test(way, **fixtures)
            way.check_calls()

        ways = [way for way in WAYS if way not in row.left_out]
        return pytest.mark.parametrize("way", ways, ids=lambda way: way.__name__, indirect=True)(cell)

    return decorate
