"""Forks would draw equal numbers from a generator that a module of the app holds."""

import sys
from types import ModuleType

import pytest

from tiflow.exec.worker.forking import generators

PRELUDE = "import collections, dataclasses, functools, random, secrets, threading, numpy.random\n"
UNSAFE = [
    "held = random.Random()",
    "held = numpy.random.default_rng()",
    "held = numpy.random.RandomState()",
    "held = random.Random().choice",
    "held = random.Random().random",
    "held = functools.partial(random.Random.choice, random.Random())",
    "held = {'eu': [random.Random()]}",
    "held = collections.deque([random.Random()])",
    "held = threading.local(); held.rng = random.Random()",
    "held = iter(random.Random().random, None)",
    "held = (rng.random() for rng in [random.Random()])",
    "@functools.cache\ndef held(): return random.Random()\nheld()",
    "data = [[f'{a} {b}' for a in range(1_000)] for b in range(201)]\nheld = [[[random.Random()]]]",
    "class held: rng = random.Random()",
    "class held:\n def draw(self, rng=random.Random()): pass",
    "def held(): pass\nheld = (lambda rng: lambda: rng)(random.Random())",
    "held = dataclasses.make_dataclass('Codes', ['rng'])(random.Random())",
    "held = dataclasses.make_dataclass('Codes', ['rng'], slots=True)(random.Random())",
]
SAFE = [
    "held = random.SystemRandom(), secrets.choice",
    "from random import choice, random\nfrom numpy.random import rand",
    "def draw(): return random.Random().random()",
    "held = []; held.append(held); kinds = random.Random, numpy.random.Generator",
    "class Unhashable(type):\n __eq__ = None\nheld = Unhashable('Kind', (), {})()",
    "class Lazy:\n __class__ = __dict__ = property(lambda self: 1 / 0)\n __getattr__ = None\nheld = Lazy()",
]


@pytest.mark.parametrize("code", UNSAFE + SAFE)
def test_a_generator_is_found_unless_a_fork_seeds_it_again(monkeypatch: pytest.MonkeyPatch, code: str):
    module = ModuleType("coupons")
    monkeypatch.setitem(sys.modules, "coupons", module)
    exec(PRELUDE + code, vars(module))

    assert generators.find({"coupons"}) == ("coupons.held" if code in UNSAFE else "")
