"""Finds job types by name.

A job type is built in, registered by an installed package (entry points `tiflow.job_types`), or listed in the
settings of an executor.
"""

import importlib
from collections.abc import Mapping
from functools import reduce
from typing import Any, Final

from msgspec import msgpack

from tiflow.base.entry_points import find_entry_points
from tiflow.errors import InvalidArgument
from tiflow.framework.member import JobMaster, Member
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import TYPE_LABEL, Framework

GROUP: Final = "tiflow.job_types"
#: built-in types; found even if tiflow runs from a source directory, without entry points
OWN: Final = {"fake": "tiflow.job_types.fake:Fake"}


def all_entries(entries: Mapping[str, str]) -> dict[str, str]:
    """Return `module:Class` of all job types by name. `entries` from the settings override installed packages."""
    installed = {name: point.value for name, point in find_entry_points(GROUP).items()}
    return OWN | installed | dict(entries)


def preset_entries(entries: Mapping[str, str]) -> dict[str, str]:
    """Return `entries` and the built-in types that no installed package overrides.

    An executor passes these to its members, which then do not have to search the installed packages.
    """
    found = all_entries(entries)
    return {name: entry for name, entry in OWN.items() if found[name] == entry} | dict(entries)


def labels(entries: Mapping[str, str]) -> dict[str, str]:
    """Return the labels with which an executor advertises its job types."""
    return {f"{TYPE_LABEL}{name}": "yes" for name in sorted(all_entries(entries))}


def find_type(name: str, entry: str = "") -> type[JobMaster]:
    """Return the job master class of a job type.

    Args:
        name: Name of the job type.
        entry: `module:Class`; "": search the built-in types and the installed packages.

    Raises:
        InvalidArgument: The type does not exist or cannot be loaded.
    """
    entry = entry or all_entries({}).get(name, "")
    if not entry:
        listed = ", ".join(sorted(all_entries({})))
        raise InvalidArgument(
            f'type = "{name[:128]}": job type not found; known types: {listed}. Install its package (entry point '
            f'"{GROUP}"), or add it to [job-types] in the settings of the executor'
        )
    try:
        found = _load(entry)
    except (ImportError, AttributeError, ValueError) as error:
        raise InvalidArgument(f'type = "{name}": {entry} cannot be loaded: {error}') from error
    if not (isinstance(found, type) and issubclass(found, JobMaster)):
        raise InvalidArgument(f'type = "{name}": {entry} is not a subclass of tiflow.framework.JobMaster')
    return found


def _load(entry: str) -> Any:
    module, _, names = entry.partition("[")[0].strip().partition(":")  # entry points may end with [extras]
    return reduce(getattr, names.split("."), importlib.import_module(module))


def find_member(name: str, kind: str, entry: str = "") -> type[Member]:
    """Return the worker class for `kind`, or the job master class if `kind` is empty.

    Raises:
        InvalidArgument: The type or the kind does not exist, or the type cannot be loaded.
    """
    master = find_type(name, entry)
    if not kind:
        return master
    kinds = master.kinds_by_name()
    if kind not in kinds:
        raise InvalidArgument(
            f'kind = "{kind[:128]}": job type {name} has no such workers; kinds: {", ".join(sorted(kinds)) or "none"}'
        )
    return kinds[kind]


def is_installed(name: str) -> bool:
    """Whether this process can find the type. Importing it may still fail."""
    importlib.invalidate_caches()
    return name in all_entries({})


def check_config(work: Framework) -> None:
    """Check the config of a job master before the job is submitted, if the job type is installed here.

    Raises:
        InvalidField: The job type rejects the config.
        InvalidArgument: The job type is installed here, but cannot be loaded.
    """
    if not is_installed(work.type):
        return
    try:
        master = find_type(work.type)
    except InvalidArgument as error:
        if isinstance(error.__cause__, ImportError):
            return  # a module is missing here, but may exist on the executors
        raise
    try:
        master._check_config(msgpack.decode(work.config))
    except (ValueError, InvalidArgument) as error:
        raise InvalidField("config", str(error).removeprefix("config: ")) from None
