"""A master of an older release can read every record that uses no new feature; the leader rejects the others."""

import subprocess
import sys
from typing import Annotated, Any, ClassVar, get_args

import pytest
from msgspec import Struct, msgpack, structs

from tests.support.entries import encode_entry
from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition
from tiflow.sched.apply import machine
from tiflow.sched.apply.machine import Machine, UnreadableEntry
from tiflow.sched.state import deferred, quota, step_table
from tiflow.sched.state.commands import (
    FORMAT,
    AnyCommand,
    CancelJob,
    Entry,
    FireSchedule,
    PauseJob,
    PutSchedule,
    ResumeJob,
    SetFormat,
    SubmitJob,
    TriggerSchedule,
    decode_entry,
    encode_command,
)
from tiflow.spec.model import Command, GroupSpec, JobSpec, PlacementPolicy, RetryPolicy, Ulimits
from tiflow.spec.record import Record, Since, check_format, clear_newer_fields, share_defaults


class Old(Record, frozen=True, tag="old"):
    name: str = "main"


class OldOuter(Record, frozen=True):
    parts: tuple[Old, ...] = ()
    inner: Old = Old()


class Part(Record, frozen=True, tag="old"):
    """`Old` in a later release."""

    name: Annotated[str, Since(3, ("random",))] = "main"
    nice: Annotated[int, Since(2)] = 1_000
    env: Annotated[dict[str, int], Since(2)] = {}


class Added(Record, frozen=True, tag="added"):
    since: ClassVar[int] = 4


class Outer(Record, frozen=True):
    parts: tuple[Part | Added, ...] = ()
    inner: Part = Part()


def test_a_record_that_does_not_use_a_new_field_can_be_read_without_it():
    """At any depth, and even if the values are equal to the defaults, but not the same objects."""
    equal = Part("".join(["ma", "in"]), int("1000"), dict[str, int]())
    record = Outer((equal, Part("x", int("1000"))), Part("".join(["ma", "in"]), int("1000")))
    check_format(record, 1)

    share_defaults(record)

    data = msgpack.encode(record)
    assert msgpack.decode(data, type=OldOuter) == OldOuter((Old(), Old("x")))
    assert msgpack.decode(data, type=Outer) == record


@pytest.mark.parametrize(
    ("record", "format", "message"),
    [
        (Outer((Part(nice=3),)), 2, "Part.nice needs format 2, and the cluster has 1; .*cluster finalize-upgrade"),
        (Outer(inner=Part(env={"a": 1})), 2, "Part.env needs format 2"),
        (Outer((Part(), Part("random"))), 3, "Part.name = 'random' needs format 3, and the cluster has 2"),
        (Outer((Added(),)), 4, "Added needs format 4, and the cluster has 3"),
        (Added(), 4, "Added needs format 4"),
    ],
)
def test_a_record_that_an_older_master_cannot_read_is_rejected(record: Record, format: int, message: str):
    with pytest.raises(FailedPrecondition, match=message):
        check_format(record, format - 1)
    check_format(record, format)


def test_fields_that_older_masters_do_not_set_are_cleared():
    record = Outer((Part("x", 5, {"a": 1}), Part("random")), Part(nice=7))

    clear_newer_fields(record, 1)

    assert record == Outer((Part("x"), Part()))


def test_defaults_of_a_job_are_not_encoded():
    """Each value is equal to its default, but another object."""
    retry, limits, placement = (structs.replace(of()) for of in (RetryPolicy, Ulimits, PlacementPolicy))
    placement = structs.replace(placement, strategy="".join(["spr", "ead"]))
    work = Command(("true",), "")
    group = GroupSpec("g", work, retry=retry, ulimits=limits, placement=placement, grace_ms=int("5000"))
    spec = JobSpec("j", (group,), project="".join(["def", "ault"]))

    data: Any = msgpack.decode(encode_command(SubmitJob(spec, "t", 7)))

    assert data == {
        "type": 1,
        "spec": {"id": "j", "groups": [{"n": "g", "work": {"work": "command", "argv": ["true"]}}]},
        "token": "t",
        "token_at_ms": 7,
    }


def test_an_entry_is_decoded_to_the_same_value():
    entry = Entry(1, 2, (CancelJob("j", by="ada"), SetFormat(FORMAT)))
    assert decode_entry(encode_entry(entry)) == entry


def test_no_record_has_a_newer_format_than_this_release():
    """A change that uses `Since` must raise FORMAT."""
    assert max(formats(AnyCommand), default=1) <= FORMAT


def formats(annotation: Any, outer: tuple[type, ...] = ()) -> set[int]:
    found = {annotation.format} if isinstance(annotation, Since) else set()
    if isinstance(annotation, type) and issubclass(annotation, Struct) and annotation not in outer:
        found.add(getattr(annotation, "since", 1))
        for field in structs.fields(annotation):
            found |= formats(field.type, (*outer, annotation))
    for part in get_args(annotation):
        found |= formats(part, outer)
    return found


SIZES = {"JOB_BYTES": 10_240, "GROUP_BYTES": 1_024, "CHUNK_BYTES": 1_024, "ROW_BYTES": 300, "RECORD_BYTES": 200}
SIZES |= {"DEFERRED_BYTES": 500, "TEMPLATE_BYTES": 400, "LIMIT_BYTES": 1_024}
IMPORTED = """
import ast, re, sys
import tiflow.sched.apply.machine
# this module has the rules of fields, which only hold for what enters the log
commands = sys.modules["tiflow.sched.state.commands"]
for module in [module for name, module in sys.modules.items() if name.startswith("tiflow") and module != commands]:
    for node in ast.walk(ast.parse(open(module.__file__).read())):
        if isinstance(node, ast.ImportFrom):
            print(*(name.name for name in node.names if re.fullmatch("[A-Z_]+_(MAX|MS|BYTES|CHARS)", name.name)))
"""


def test_apply_uses_no_limit_of_the_release():
    """Limits may differ between releases. Those that `apply` needs are in the state (`Bounds`)."""
    done = subprocess.run([sys.executable, "-c", IMPORTED], capture_output=True, text=True, check=True)

    assert set(done.stdout.split()) <= {"AMOUNT_MAX", "TEXT_CHARS_MAX", "KEPT_TEXT_CHARS_MAX", *SIZES}, (
        "a constant of msgpack, and those of the format"
    )


def test_the_sizes_of_records_are_a_part_of_the_format():
    """Masters whose sizes differ would disagree about whether a command fits a quota."""
    found = vars(quota) | vars(step_table) | vars(deferred)

    assert {name: found[name] for name in SIZES} == SIZES


def test_a_format_never_decreases_and_survives_a_snapshot(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(machine, "FORMAT", FORMAT + 1)
    cluster = Cluster()
    cluster.apply(SetFormat(FORMAT + 1))
    cluster.apply(SetFormat(FORMAT))
    again = Machine()
    again.restore(b"".join(cluster.machine.snapshot()))
    assert again.state.format == FORMAT + 1


def test_a_master_that_does_not_support_the_format_stops(monkeypatch: pytest.MonkeyPatch):
    cluster = Cluster()
    with pytest.raises(UnreadableEntry, match="upgrade it"):
        cluster.apply(SetFormat(FORMAT + 1))
    monkeypatch.setattr(machine, "FORMAT", FORMAT + 1)
    cluster.apply(SetFormat(FORMAT + 1))
    snapshot = b"".join(cluster.machine.snapshot())
    monkeypatch.undo()
    older = Machine()
    with pytest.raises(UnreadableEntry, match="upgrade it"):
        older.restore(snapshot)
    assert older.state.revision == 0


SPEC = JobSpec("j", (GroupSpec("g", Command(("true",))),))


def histories(cluster: Cluster) -> dict[str, list[tuple[str, str]]]:
    state = cluster.state
    return {state.job_ids[uid]: [(one.kind, one.by) for one in of.events] for uid, of in state.events.items()}


def apply_commands_of_callers(cluster: Cluster) -> None:
    """Apply commands of several callers and of a schedule."""
    now_ms = cluster.now_ms
    cluster.apply(SubmitJob(SPEC, "t", now_ms, "ada@home"))
    cluster.apply(SubmitJob(SPEC, "t", now_ms, "another caller, with the same token"))
    cluster.apply(PauseJob("j", by="löwe"))
    cluster.apply(ResumeJob("j", by="ada"))
    cluster.apply(ResumeJob("j", by="a caller whose command has no effect"))
    placement = cluster.place(cluster.state.jobs["j"], cluster.register(), 0, 1)
    cluster.apply(CancelJob("j", by="x" * 1_000))
    cluster.event(placement, "canceled")
    schedule = cluster.apply(
        PutSchedule("nightly", SPEC, "* * * * *", "UTC", "s", "replace", "skip", next_at_ms=now_ms)
    )
    cluster.apply(TriggerSchedule("nightly", "by-hand", "t2", now_ms, by="ada"))
    cluster.apply(FireSchedule("nightly", schedule.uid, now_ms, now_ms, "periodic", 0))


def test_the_history_of_a_job_names_the_caller_of_each_command():
    cluster = Cluster()
    apply_commands_of_callers(cluster)
    again = Machine()
    again.restore(b"".join(cluster.machine.snapshot()))

    assert histories(cluster) == {
        "j": [
            ("submitted", "ada@home"),
            ("paused", "löwe"),
            ("resumed", "ada"),
            ("started", ""),
            ("canceling", "x" * 255),
            ("ended", ""),
        ],
        "by-hand": [
            ("submitted", "schedule nightly, by ada"),
            ("canceling", "schedule nightly"),
            ("ended", "schedule nightly"),
        ],
        "periodic": [("submitted", "schedule nightly")],
    }
    assert again.state.events == cluster.state.events
