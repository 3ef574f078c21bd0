"""Type hints may use names that exist only for type checkers. Since Python 3.14, these names need no quotes."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import Cluster

DEFINITIONS = """
import dataclasses, functools, typing, xml
import tiflow

if typing.TYPE_CHECKING:
    import xml.dom
    from decimal import Decimal

PASSWORD = "hunter2"

@dataclasses.dataclass
class Order:
    count: int
    price: Decimal | None = None

class Row(typing.TypedDict):
    count: int
    price: typing.NotRequired[Decimal]

class Pair(typing.NamedTuple):
    count: int
    price: list[Decimal] = None

def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)
    return wrapper

@functools.cache
def double(count: int, *, node: xml.dom.Node = None) -> Decimal:
    return 2 * count

@tiflow.task
@logged
def total(order: Order, row: Row, pair: Pair, discount: Decimal = 0) -> Decimal:
    return double(order.count) + row["count"] + pair.count

@tiflow.workflow
def checkout(count: Decimal) -> Order:
    return Order(total(Order(count), Row(count=1), Pair(1)))
"""
CALLS = """
import shop, __main__
from tiflow.python import calls, signatures

with tiflow.connect():
    for module in (shop, __main__):
        arguments, _ = signatures.from_json(module.total, b'[[{"count": 1}, {"count": 1}, {"count": 1}], {}]')
        assert module.total.submit(*arguments).result() == 4
        assert module.checkout.start(2).result() == module.Order(6)
assert PASSWORD.encode() not in calls.dumps(checkout), "a global that no function names was sent"
"""


def test_scripts_and_modules_can_have_hints_that_are_undefined_at_run_time(cluster: Cluster, tmp_path: Path):
    definitions = DEFINITIONS
    if sys.version_info < (3, 14):
        definitions = "from __future__ import annotations" + definitions
    (tmp_path / "shop.py").write_text(definitions)
    (tmp_path / "script.py").write_text(definitions + CALLS)

    environment = os.environ | cluster.client_environment()
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, env=environment, check=True, timeout=300)
