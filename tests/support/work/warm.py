"""A script whose functions keep state in their worker processes."""

import asyncio
import dataclasses
import functools
import os
import sqlite3
import sys
import types
from typing import Any, ClassVar

import pydantic

import tiflow

RATE = 1
CACHE: dict[str, int] = {}
DB: Any = None
POOLS: dict[str, Any] = {"open": []}
HOLDER = types.SimpleNamespace(connection=None)
TABLE: Any = None


class Predictor:
    model = None

    def __call__(self, _: int) -> tuple[bool, int]:
        must_load = self.model is None
        self.model = abs
        return must_load, os.getpid()


def cached(_: int) -> tuple[bool, int]:
    must_load = not CACHE
    CACHE["model"] = 1
    return must_load, os.getpid()


def load(name: str, *_: object) -> tuple[bool, int]:
    must_load = name not in CACHE
    CACHE[name] = 1
    return must_load, os.getpid()


async def shared(gate: str) -> tuple[int, int, int]:
    """Return the rate, and how many calls have used this copy of the globals."""
    CACHE["calls"] = CACHE.get("calls", 0) + 1
    while not os.path.exists(gate):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.01)
    return RATE, CACHE["calls"], os.getpid()


@tiflow.task
def spoil() -> None:
    CACHE["step"] = 1


def make_workflow() -> object:
    runs = 0

    @tiflow.workflow
    def replayed() -> object:
        nonlocal runs
        runs += 1
        seen = runs, dict(CACHE), Predictor.model
        CACHE["workflow"] = Predictor.model = 1
        spoil.submit().result()
        tiflow.sleep(1.1)  # long enough for a replay
        return seen

    return replayed


class Order:
    factor = 1

    def price(self) -> int:
        return discounted(RATE * self.factor)


def discounted(price: int) -> int:
    return price


@dataclasses.dataclass
class Row:
    connection: ClassVar[Any] = None

    def connections(self) -> list[Any]:
        return [DB, *POOLS["open"], HOLDER.connection, Row.connection]


class RowError(Exception):
    def row(self) -> Row:
        return Row()


def connect() -> Row:
    global DB
    DB = HOLDER.connection = Row.connection = sqlite3.connect(":memory:")
    POOLS["open"].append(DB)
    return Row()


def connect_and_fail() -> None:
    raise RowError(connect())


def fit_and_nest() -> object:
    Order.factor = 7
    POOLS["fitted"] = 3
    read = lambda: POOLS["fitted"]  # noqa: E731
    return call(lambda: (Order.factor, read())), read


class Node:
    instances: ClassVar[list["Node"]] = []

    def __init__(self) -> None:
        self.visits: list[int] = []
        Node.instances.append(self)


def visit(visits: list[int], number: int = 0) -> int:
    visits.append(number)
    return len(visits)


class Item(pydantic.BaseModel):
    tags: list[str] = []


class Basket(pydantic.BaseModel):
    items: list[Item]
    first: Item | None = None


def call(function: Any, *args: Any) -> Any:
    return tiflow.task(function).submit(*args).result(60)


def check_inputs() -> None:
    """Handles and futures bring their variables, unless the call brings newer ones."""
    global RATE
    price = lambda order: order.price()  # noqa: E731
    RATE = 1
    old = tiflow.put(Order())
    for change in ("RATE = 2", "Order.factor = 3", "def discounted(price): return price - 1"):
        call(price, Order())
        exec(change, globals())
        assert call(price, tiflow.put(Order())) == Order().price(), change
    future = tiflow.task(lambda: Order()).submit()
    future.result(60)
    assert call(price, old) == 1
    assert call(price, future) == 5
    assert call(lambda order: (RATE, order.price()), old) == (2, 2)
    assert call(lambda order, _: order.price(), old, Order()) == 5
    assert call(lambda _: old.price(), Order()) == 5
    check_loads([call(load, "inputs", one) for one in [Order(), future, tiflow.put(Order())] * 2])


def check_results() -> None:
    """Outcomes have the classes as the script sent them, and nested calls have what their caller has set."""
    made = tiflow.task(connect).submit()
    assert made.result(60) == Row()
    assert type(tiflow.task(connect_and_fail).submit().exception(60)) is RowError
    POOLS["other"] = []  # the next call leaves no connection in the process
    call(lambda: POOLS)
    assert call(lambda row: row.connections(), made) == [None] * 3
    nested, read = call(fit_and_nest)
    assert (nested, read()) == ((7, 3), 3)


def check_arguments(client: tiflow.Client) -> None:
    """The arguments of a partial, and arguments that their class reaches, belong to one call."""
    bound = functools.partial(visit, [])
    assert [call(bound) for _ in range(3)] == [1] * 3
    with client.executor(max_workers=1) as executor:
        assert list(executor.map(functools.partial(lambda number, own: visit(own), own=[]), range(3))) == [1] * 3
        assert list(executor.map(bound, range(4), chunksize=2)) == [1, 2] * 2
        check_loads(list(executor.map(Predictor(), range(4), chunksize=2)))
    bound = functools.partial(Predictor(), [])
    check_loads([call(bound) for _ in range(3)])
    node = Node()
    for argument in (node, tiflow.put(node)):
        assert call(lambda one: visit(one.visits), argument) == 1
        assert call(lambda: Node.instances[0].visits) == []


def check_warmth() -> None:
    global TABLE
    baskets = [Basket(items=[Item()]) for _ in range(4)]
    loads = [call(lambda _: Item() and load("schemas"), basket) for basket in baskets]
    check_loads(loads)
    read = lambda: TABLE  # noqa: E731
    for number in (1, 2):
        TABLE = tiflow.put(number)
        assert call(read) == number
    check_loads([call(one) for one in (lambda: TABLE and load("handle"), lambda: -TABLE and load("handle")) * 2])


def check_loads(calls: list[tuple[bool, int]]) -> None:
    assert sum(loaded for loaded, _ in calls) == len({pid for _, pid in calls}), calls


with tiflow.connect(os.environ["TIFLOW_MASTER_ADDRS"]) as client:
    predict = tiflow.task(Predictor())
    check_loads([predict.submit(number).result(60) for number in range(5)])
    check_loads(tiflow.gather(tiflow.task(Predictor()).map(range(5))))
    predict = tiflow.task(Predictor())
    check_loads([predict.start(number).result(60) for number in range(5)])
    check_loads([tiflow.task(functools.partial(cached, number)).submit().result(60) for number in range(5)])

    for options in ({}, {"calls_per_worker": 10}):
        gate, futures = f"{sys.argv[1]}/gate{len(options)}", []
        for rate in (1, 1, 2, 2, 3):
            RATE = rate
            futures.append(tiflow.task(shared, **options).submit(gate))
        open(gate, "w").close()
        assert [rate for rate, _, _ in tiflow.gather(futures)] == [1, 1, 2, 2, 3]
        RATE = 4
        calls = [tiflow.task(shared, **options).submit(gate).result(60) for _ in range(5)]
        check_loads([(count == 1, pid) for _, count, pid in calls])

    workflow = make_workflow()
    assert [workflow.start().result(60) for _ in range(2)] == [(1, {}, None)] * 2

    check_inputs()
    check_results()
    check_arguments(client)
    check_warmth()
print("right")
