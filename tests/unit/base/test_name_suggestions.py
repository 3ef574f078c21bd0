"""The search for similar names does little work, whichever names a caller chooses."""

import difflib
from pathlib import Path
from unittest.mock import Mock

import pytest

import tiflow
from tiflow.base.suggestions import suggest
from tiflow.spec.deployed.json_arguments import convert_arguments
from tiflow.spec.deployed.signatures import VAR_POSITIONAL, Hint, Parameter, RecordField


@pytest.fixture
def search(monkeypatch) -> Mock:
    spy = Mock(wraps=difflib.get_close_matches)
    monkeypatch.setattr(difflib, "get_close_matches", spy)
    return spy


def test_only_a_few_short_names_are_compared(search):
    known = ["refund" * 1_000, *(f"{'a' * 56}{number:04}" for number in range(998)), "refund"]

    assert suggest("erfund", known) == "did you mean refund?"
    assert len(suggest("ab" * 1_000, known)) < 4_000

    ((_, compared),) = [call.args for call in search.call_args_list]
    assert len(compared) == 10
    assert max(map(len, compared)) == 60


def test_the_plural_of_a_name_is_suggested_first():
    with pytest.raises(TypeError, match=r"did you mean retries\?"):
        tiflow.task(retry=3)(abs)


def test_a_union_does_not_search_for_each_value(search):
    hint = Hint("union", parts=(Hint("record", "m:Order"), Hint()))
    parameter = Parameter("args", VAR_POSITIONAL, hint=hint, records={"m:Order": (RecordField("price"),)})

    convert_arguments([parameter], [{"prize": 1}] * 100, {})

    assert search.call_count == 0


def test_no_other_module_uses_difflib():
    paths = Path(tiflow.__file__).parent.rglob("*.py")

    assert [path.name for path in paths if "difflib" in path.read_text()] == ["suggestions.py"]
