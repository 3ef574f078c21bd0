"""The digest of a script, which `tiflow.cached` takes for its code."""

import sys
from types import ModuleType

import pytest

from tiflow.python.pickling.script_digests import script_digest

SCRIPT = """
import abc, functools

RATES = {"eur": 1}

class Fee(abc.ABC):
    "Add at most 7 percent."

    base: int = 2

    @staticmethod
    def of(amount):
        return amount * 3

def scaled(factor):
    return lambda amount: amount * factor

double = scaled(4)

@functools.cache
def tax(amount, rate=5):
    return tax(amount - 1) if amount else rate

def price(amount):
    return [double(one) + tax(one) + RATES["eur"] for one in range(6)]
"""


@pytest.mark.parametrize("number", "1234567")
def test_the_digest_of_a_script_changes_only_with_its_code_and_data(monkeypatch, number: str):
    def digest(source: str) -> bytes:
        monkeypatch.setitem(sys.modules, "__main__", main := ModuleType("__main__"))
        exec(source, vars(main))
        return script_digest(main.price)

    assert digest(SCRIPT) == digest(f"# a comment\n{SCRIPT}") != digest(SCRIPT.replace(number, "9"))
