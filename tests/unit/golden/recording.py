"""Records the present format of the log: `python -m tests.unit.golden.recording`.

Run this once for each release that has a new `FORMAT`. The files of a released format must never change.
"""

import gzip
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin
from unittest import mock

from msgspec import NODEFAULT, Struct, msgpack, to_builtins
from msgspec.structs import FieldInfo, fields

from tiflow.sched.entries import Entry
from tiflow.sched.machine import Machine
from tiflow.sched.state.cluster import FORMAT
from tiflow.sched.state.parts import ResultRange
from tiflow.spec.arguments import Arguments
from tiflow.spec.deployed.apps import AppFunction, AppVersion
from tiflow.spec.model import CallDetails, KeptResult, TaskSpec
from tiflow.spec.record import Since

DIRECTORY = Path(__file__).parent
SEEDS = range(1, 5)
#: the records that are not rows of a table; rows contain most of them as bytes
OTHER_RECORDS = {
    "entry": Entry,
    "arguments": Arguments,
    "task": TaskSpec,
    "function": AppFunction,
    "version": AppVersion,
    "details": CallDetails,
    "kept": KeptResult,
    "results": ResultRange,
}


class History(Struct):
    """A log, and a snapshot of the state after the first `revision` entries."""

    entries: list[bytes]
    revision: int
    snapshot: bytes


def read_histories(path: Path) -> list[History]:
    return msgpack.decode(gzip.decompress(path.read_bytes()), type=list[History])


def simulated_history(seed: int) -> History:
    """Return the log of a simulation, with a snapshot of its largest state."""
    from tests.sim.sched import schedule  # the tests do not need it

    by_revision, apply = {}, Machine.apply

    def record(machine: Machine, data: bytes) -> object:
        applied = apply(machine, data)
        if applied is not None:
            by_revision[machine.state.revision] = data
        return applied

    with mock.patch.object(Machine, "apply", record):
        schedule.run(seed)

    entries = [by_revision[revision] for revision in sorted(by_revision)]
    machine, snapshots = Machine(), {}
    for entry in entries:
        machine.apply(entry)
        snapshots[machine.state.revision] = b"".join(machine.snapshot())
    revision = max(snapshots, key=lambda revision: len(snapshots[revision]))
    return History(entries, revision, snapshots[revision])


class Schema:
    """Describes what a master of a format can read. Records are named by where they first occur, and not by their
    classes, which may be renamed."""

    def __init__(self, format: int) -> None:
        self._format = format
        self._names: dict[type, str] = {}
        self.lines: list[str] = []
        rows = {name: table.row_type for name, table in Machine().state.tables.items()}
        for name, kind in (rows | OTHER_RECORDS).items():
            self._describe(kind, name)
        self.lines.sort()

    def _describe(self, annotation: Any, place: str, newer_values: tuple[Any, ...] = ()) -> str:
        origin, parts = get_origin(annotation), get_args(annotation)
        if origin is Annotated:
            return self._describe(parts[0], place, newer_values)
        if origin is Literal:
            return repr([value for value in parts if value not in newer_values])
        if origin is not None:
            described = [self._describe(part, place, newer_values) for part in parts if self._knows(part)]
            if origin in (Union, UnionType):
                return " | ".join(described)
            return f"{origin.__name__}[{', '.join(described)}]"
        if isinstance(annotation, type) and issubclass(annotation, Enum):
            return repr({member.value: member.name for member in annotation if member not in newer_values})
        if isinstance(annotation, type) and issubclass(annotation, Struct):
            return self._describe_record(annotation, place)
        if hasattr(annotation, "_fields"):  # a named tuple
            return self._describe(tuple[*annotation.__annotations__.values()], place)
        return getattr(annotation, "__name__", "...")

    def _describe_record(self, kind: type[Struct], place: str) -> str:
        if kind not in self._names and self._knows(kind):
            tag = kind.__struct_config__.tag
            self._names[kind] = f"{place}({tag})" if tag else place
            self.lines += self._field_lines(kind)
        return f"<{self._names.get(kind)}>"

    def _field_lines(self, kind: type[Struct]) -> Iterator[str]:
        for field in fields(kind):
            since = next((part for part in get_args(field.type) if isinstance(part, Since)), Since(1))
            is_newer = since.format > self._format
            if is_newer and not since.values:
                continue
            place = f"{self._names[kind]}.{field.name}"  # patches use this name, and whole rows use the key
            described = self._describe(field.type, place, since.values if is_newer else ())
            yield f"{place} as {field.encode_name}: {described}{_default_text(field)}"

    def _knows(self, kind: Any) -> bool:
        return getattr(kind, "since", 1) <= self._format


def _default_text(field: FieldInfo) -> str:
    if field.required:
        return ""
    default = field.default if field.default_factory is NODEFAULT else field.default_factory()
    return f" = {to_builtins(default)!r}"


def main() -> None:
    histories = [simulated_history(seed) for seed in SEEDS]
    (DIRECTORY / f"format-{FORMAT}.log.gz").write_bytes(gzip.compress(msgpack.encode(histories), mtime=0))
    (DIRECTORY / f"format-{FORMAT}.txt").write_text("\n".join(Schema(FORMAT).lines) + "\n")


if __name__ == "__main__":
    main()
