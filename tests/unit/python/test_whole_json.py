"""Whole values as JSON: what they show, and what they mask."""

import dataclasses
import datetime
import json
from collections import OrderedDict, namedtuple
from typing import Any

import numpy
import pydantic
import pytest
from pydantic_ai.messages import ModelResponse, ToolCallPart
from pydantic_ai.usage import RequestUsage

from tiflow.master.api.step_values import without_secrets
from tiflow.python.encoding import NoJson
from tiflow.python.previews import whole_json

Pair = namedtuple("Pair", "left right")


class Account(pydantic.BaseModel, extra="allow"):
    name: str
    pin: pydantic.SecretStr


@dataclasses.dataclass
class Login:
    user: str
    phrase: str = dataclasses.field(repr=False)


@dataclasses.dataclass
class Hidden:
    value: str

    def __repr__(self) -> str:
        return "Hidden(***)"


class Vault(dict[str, str]):
    def __repr__(self) -> str:
        raise AssertionError("a repr may hang")


def shown(value: object) -> Any:
    return json.loads(whole_json(value, lambda text: text.replace("sesame", "[own]")))


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ((1 << 70, float("nan"), None, {2}), [1 << 70, "nan", None, [2]]),
        (OrderedDict({(1, 2): datetime.date(2026, 3, 1)}), {"(1, 2)": "2026-03-01"}),
        (Pair(numpy.eye(2, dtype=int), object()), {"$type": "Pair", "left": [[1, 0], [0, 1]], "right": "<object>"}),
        (
            Account.model_validate({"name": "ada", "pin": "1234", "age": 3}),
            {"$type": "Account", "name": "ada", "pin": "<SecretStr>", "age": 3},
        ),
        (Login("ada", "hunter2"), {"$type": "Login", "user": "ada"}),
        (Vault(db="hunter2"), "<Vault>"),
        ([Hidden("hunter2")], ["<Hidden>"]),
        ({"password": ["hunter2"], "token": None}, {"password": "******", "token": None}),
        ([("Authorization", "hunter2")], [["Authorization", "******"]]),
        ("." * 70_000 + " password=hunter2 sesame", "." * 70_000 + " password=****** [own]"),
        ({"sesame": 1, "[own]": "\ud800"}, {"[own]": 1, "[own] (1)": "?"}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_any_value_is_shown_without_its_secrets(value: object, expected: object):
    assert shown(value) == expected


def test_a_response_of_a_model_shows_its_fields():
    response = shown(ModelResponse([ToolCallPart("refund", {"order": 7})], usage=RequestUsage(input_tokens=12)))

    assert (response["$type"], response["usage"]["input_tokens"]) == ("ModelResponse", 12)
    assert response["parts"][0]["args"] == {"order": 7}


def test_a_cycle_is_cut_and_shared_parts_cannot_take_forever():
    cycle: list[object] = [1]
    cycle.append(cycle)
    assert shown(cycle) == [1, "…"]

    bomb: object = "x" * 100_000
    for _ in range(50):
        bomb = [bomb, bomb]
    with pytest.raises(NoJson, match="more than 8"):
        whole_json(bomb)


def test_the_secrets_of_a_project_are_replaced_without_breaking_the_json():
    secrets = {"p/port": "5432", "p/debug": "true", "p/lines": 'first "line"\nnote'}
    value = [5432, True, 'a first "line"', "\note", {"note": 1}]

    masked = without_secrets(json.dumps(value).encode(), secrets)

    assert json.loads(masked) == ["[secret p/port]", True, "a [secret p/lines]", "\note", {"[secret p/lines]": 1}]
