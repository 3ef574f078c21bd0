"""No command can nest records so deeply that a master could not restore its snapshot."""

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec import inspect
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tests.unit.sched.test_apps import with_function
from tiflow.errors import InvalidArgument
from tiflow.sched.apply.admission import admit
from tiflow.sched.state import model, snapshot
from tiflow.sched.state.commands import Entry, SubmitJob
from tiflow.spec.deployed.signatures import Hint, Parameter, RecordField
from tiflow.spec.model import JobSpec
from tiflow.spec.record import Record


def leaves(kind: Any) -> Iterator[Any]:
    """Yield the types that are inside of all containers and unions."""
    parts = [getattr(kind, name) for name in ("type", "item_type", "key_type", "value_type") if hasattr(kind, name)]
    parts += [*getattr(kind, "types", ()), *getattr(kind, "item_types", ())]
    if not parts:
        yield kind
    for part in parts:
        yield from leaves(part)


def unbounded_fields(kind: Any, parents: tuple[type, ...] = ()) -> Iterator[str]:
    """Yield the fields that are untyped or recursive."""
    parents = (*parents, kind.cls)
    for field in kind.fields:
        for leaf in leaves(field.type):
            is_untyped = isinstance(leaf, inspect.AnyType | inspect.RawType | inspect.CustomType)
            if is_untyped or getattr(leaf, "cls", None) in parents:
                yield f"{kind.cls.__name__}.{field.name}"
            elif hasattr(leaf, "fields"):
                yield from unbounded_fields(leaf, parents)


def nested_hint(levels: int) -> Hint:
    hint = Hint("int")
    for _ in range(levels - 1):
        hint = Hint("list", parts=(hint,))
    return hint


def with_hint(levels: int) -> Any:
    return with_function(parameters=(Parameter("x", hint=nested_hint(levels)),))


def with_field_hint(levels: int) -> Any:
    name = "m:Order" + "x" * 100  # errors shorten names, but the check must not confuse two long names
    records = {name: (RecordField("x", nested_hint(levels)),), f"{name}2": ()}
    return with_function(parameters=(Parameter("x", records=records),))


def with_follow_ups(key: str) -> SubmitJob:
    spec = JobSpec("job", ())
    for _ in range(2_000):
        spec = replace(spec, **{key: spec})
    return SubmitJob(spec, "token", 0)


TOO_DEEP = {
    "Hint.parts": lambda: with_hint(481),
    "JobSpec.on_failure": lambda: with_follow_ups("on_failure"),
    "JobSpec.on_success": lambda: with_follow_ups("on_success"),
}


def test_no_replicated_field_is_untyped_and_each_recursive_field_is_tested():
    rows = [kind for kind in vars(model).values() if isinstance(kind, type) and issubclass(kind, Record)]
    kinds = inspect.multi_type_info([Entry, snapshot.Head, *rows])

    assert {field for kind in kinds for field in unbounded_fields(kind)} == set(TOO_DEEP)


@pytest.mark.parametrize("field", TOO_DEEP)
def test_deep_nesting_is_refused(field):
    with pytest.raises(InvalidArgument, match=f"{field.partition('.')[2]}: is nested more than 32 levels deep"):
        admit(Cluster().state, TOO_DEEP[field]())


def test_the_hint_of_a_field_has_the_documented_limit():
    Cluster().apply(with_field_hint(27))
    with pytest.raises(InvalidArgument, match=r"version\.functions\.send\.parameters\.records\.m:Order"):
        Cluster().apply(with_field_hint(28))
