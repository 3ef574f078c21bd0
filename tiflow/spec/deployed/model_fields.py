"""Keeps the unset fields of a pydantic model unset when the model travels as data. It needs no pydantic.

The JSON of a model omits the unset fields to which validation gives the same value again. A value that a factory has
made, such as `date.today`, must be in the JSON, and validation would then mark its field as set. So the sender also
lists those fields, in a tree such as ``{"": ["id"], "lines": {"0": {"": ["id", "day"]}}}``. The key "" lists the
unset fields of one model, and the key FOLDED lists its times with ``fold=1``, which JSON lacks too. All other keys
are the names of fields, or positions in a list, a tuple or a dict.
"""

import dataclasses
from collections import deque
from collections.abc import Hashable, Iterator
from copy import deepcopy
from typing import Any, Literal, get_args, get_origin

UNSET, FOLDED = "", "$fold"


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


def is_tag(field: Any) -> bool:
    """Return whether a field has only one valid value, by which a union may recognize its model."""
    return get_origin(field.annotation) is Literal and get_args(field.annotation) == (field.default,)


def restored(model: Any, tree: dict[str, Any]) -> Any:
    """Return a copy of a validated model with the unset fields and the folds in the tree.

    The tree is not trusted. It cannot hide a required field or replace a constant default.
    """
    if not is_model(model):
        raise TypeError("it is not a pydantic model")
    model = deepcopy(model)  # a default or a validator may share an object with other calls
    for owner, name in fields_in(model, tree, UNSET):
        field = type(owner).model_fields[name]
        if not can_vary(field) and not is_tag(field):
            raise ValueError(f"the field {name} has no default_factory, so it cannot be unset and have a value")
        if name not in owner.model_fields_set:
            raise ValueError(f"the field {name} is missing in its JSON")
        owner.model_fields_set.remove(name)
    for owner, name in fields_in(model, tree, FOLDED):
        vars(owner)[name] = parts_of(owner)[name].replace(fold=1)
    return model


def fields_in(value: Any, tree: dict[str, Any], listed_as: str) -> Iterator[tuple[Any, str]]:
    """Yield the model and the name of each UNSET or FOLDED field. Raises various errors if the tree does not fit."""
    parts = parts_of(value)
    for key, inner in tree.items():
        if key == listed_as:
            yield from ((value, name) for name in inner)
        elif key not in (UNSET, FOLDED):
            yield from fields_in(parts[key], inner, listed_as)
