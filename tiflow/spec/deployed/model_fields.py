"""Keeps the unset fields of a pydantic model unset when the model travels as data. It needs no pydantic.

The JSON of a model omits the unset fields to which validation gives the same value again. A value that a factory has
made, such as `date.today`, must be in the JSON, and validation would then mark its field as set. So the sender also
lists those fields, in a tree such as ``{"": ["id"], "lines": {"0": {"": ["id", "day"]}}}``. The key "" lists the
unset fields of one model. All other keys are the names of fields, or positions in a list, a tuple or a dict.
"""

import dataclasses
from collections import deque
from collections.abc import Hashable, Iterator
from copy import deepcopy
from typing import Any


def is_model(value: object) -> bool:
    return hasattr(type(value), "model_validate_json")


def parts_of(value: Any) -> dict[str, Any]:
    """Return the parts of a value by their keys in the tree."""
    if is_model(value):
        return {name: part for name, part in vars(value).items() if name in type(value).model_fields}
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple | deque):
        return {str(at): part for at, part in enumerate(value)}
    return {}


def can_vary(field: Any) -> bool:
    """Return whether an unset field can differ from a new default. A list can have been changed in place."""
    return field.default_factory is not None or not isinstance(field.default, Hashable)


def json_of(model: Any, unset: dict[str, Any]) -> str:
    """Return the JSON of the fields that are set, and of the fields in the tree."""
    if unset:
        model = deepcopy(model)
        for owner, name in _fields_in(model, unset):
            owner.model_fields_set.add(name)
    text: str = model.model_dump_json(by_alias=True, round_trip=True, exclude_unset=True, warnings=False)
    return text


def with_unset_fields(model: Any, unset: dict[str, Any]) -> tuple[Any, str]:
    """Return a copy of a validated model in which the fields in the tree are unset, and the JSON of its other fields.

    The tree is not trusted. It changes no value, and it cannot hide a required field or replace a constant default.
    """
    model = deepcopy(model)  # a default or a validator may share an object with other calls
    for owner, name in _fields_in(model, unset):
        if not can_vary(type(owner).model_fields[name]):
            raise ValueError(f"the field {name} has no default_factory, so it cannot be unset and have a value")
        if name not in owner.model_fields_set:
            raise ValueError(f"the field {name} is missing in its JSON")
        owner.model_fields_set.remove(name)
    return model, json_of(model, {})


def _fields_in(value: Any, tree: dict[str, Any]) -> Iterator[tuple[Any, str]]:
    """Yield the model and the name of each field in a tree. Raises various errors if the tree does not fit."""
    parts = parts_of(value)
    for key, inner in tree.items():
        if key:
            yield from _fields_in(parts[key], inner)
        else:
            yield from ((value, name) for name in inner)
