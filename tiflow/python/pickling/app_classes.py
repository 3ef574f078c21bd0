"""Describes classes, so that a deploy can warn if it changes a class in the arguments of waiting calls.

A pickle contains the name of a class and the state of its objects. It may thus fail to load, or lack an attribute,
if the class has another name or other fields by then. Changes of methods and of the types of fields are not noticed.
"""

import dataclasses
import inspect
import os
import sys
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import lru_cache
from itertools import islice
from zlib import crc32

from tiflow.base.annotations import signature_of
from tiflow.spec.arguments import ARGUMENT_CLASSES_MAX
from tiflow.spec.deployed.apps import CLASSES_MAX, class_key


def describe_classes(classes: Iterable[type]) -> tuple[tuple[str, int], ...]:
    """Return `Arguments.classes` for the classes in the pickles of a call."""
    own = [kind for kind in classes if str(kind.__module__).partition(".")[0] not in sys.stdlib_module_names]
    described = sorted((f"{kind.__module__}:{kind.__qualname__}", _checksum_of_fields(kind)) for kind in own)
    return tuple(described[:ARGUMENT_CLASSES_MAX])


def classes_below(directory: str) -> dict[str, int]:
    """Return `AppVersion.classes` for the imported modules in a directory, whose path ends with a separator.

    A class also counts under the names by which these modules import it, because a pickle can use those names.
    """
    modules = {}
    for name, module in list(sys.modules.items()):
        path = inspect.getattr_static(module, "__file__", None)  # a lazy module must not be loaded
        if isinstance(path, str) and os.path.realpath(path).startswith(directory):
            modules[name] = module
    classes, earlier = {}, {}
    for module_name, module in modules.items():
        for name, value in list(vars(module).items()):
            if issubclass(type(value), type) and value.__module__ in modules:
                classes[class_key(f"{module_name}:{name}")] = _checksum_of_fields(value)
                for fields in _earlier_checksums(value):
                    earlier[class_key(f"{module_name}:{name}:{fields}")] = fields
    return dict(islice((classes | earlier).items(), CLASSES_MAX))


def _earlier_checksums(kind: type) -> Iterator[int]:
    """Yield the checksums of a dataclass without its last fields, if older objects find their defaults in the class.

    Loading a pickle calls neither a `default_factory` nor `__post_init__`, and slots hide the defaults.
    """
    if not dataclasses.is_dataclass(kind) or hasattr(kind, "__post_init__"):
        return
    fields = list(dataclasses.fields(kind))
    while fields and inspect.getattr_static(kind, fields[-1].name, None) is fields[-1].default:
        fields.pop()
        yield crc32(" ".join(field.name for field in fields).encode())


@lru_cache(1_024)
def _checksum_of_fields(kind: type) -> int:
    """The fields of a class are the parameters of its constructor, and the fields of an enum are its members."""
    if issubclass(kind, Enum):
        return crc32(" ".join(kind.__members__).encode())
    try:
        return crc32(" ".join(signature_of(kind).parameters).encode())
    except Exception:  # noqa: BLE001  a built-in base class, or whatever the user's metaclass raises
        return 0
