"""The validation of jobs, and the names and units in its errors."""

import pickle
from pathlib import Path
from typing import Annotated, get_args, get_origin

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import fields, replace

from tiflow.errors import InvalidArgument
from tiflow.rpc.api.codec import decode_request, encode
from tiflow.rpc.api.starts import SubmitJob
from tiflow.spec.data.items import items_count, items_encode
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.job_file import parse_job
from tiflow.spec.model import (
    Command,
    JobSpec,
    PlacementPolicy,
    Python,
    RetryPolicy,
    Selector,
    TaskSpec,
    Ulimits,
)
from tiflow.spec.rules import Rule
from tiflow.spec.validate import check_job

ids = st.from_regex(r"[a-z][a-z0-9._-]{0,8}", fullmatch=True)
texts = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=8)
commands = st.builds(
    Command,
    argv=st.lists(texts.filter(bool), min_size=1, max_size=3).map(tuple),
    cwd=texts,
)
pythons = st.builds(
    Python, function=st.sampled_from(["a:b", "pkg.mod:Class.method"]), path=st.lists(texts, max_size=2).map(tuple)
)
pool_calls = st.builds(
    Python,
    function=st.just("a:b"),
    attached=st.just(True),
    functions=st.lists(st.binary(min_size=1, max_size=8), min_size=1, max_size=2).map(tuple),
    path=st.lists(texts, max_size=2).map(tuple),
    python=st.sampled_from(["", "3.11"]),
    cloudpickle=st.sampled_from(["", "3.1.2"]),
)
selectors = st.one_of(
    st.builds(Selector, key=ids, op=st.sampled_from(["eq", "neq"]), values=st.tuples(texts)),
    st.builds(Selector, key=ids, op=st.just("in"), values=st.lists(texts, min_size=1, max_size=3).map(tuple)),
    st.builds(Selector, key=ids, op=st.just("exists"), values=st.just(())),
    st.builds(Selector, key=ids, op=st.just("regex"), values=st.tuples(st.sampled_from(["e[0-9]+", "a|b"]))),
)
retries = st.builds(
    RetryPolicy,
    attempts=st.none() | st.integers(1, 600),
    backoff_s=st.none() | st.floats(0, 3_600),
    backoff_max_s=st.none() | st.floats(0, 86_400),
)


placements = st.builds(
    PlacementPolicy,
    strategy=st.sampled_from(["spread", "binpack"]),
    spread_over=st.just("") | ids,
    max_per_executor=st.integers(0, 10_000_000),
)
resources = st.dictionaries(ids, st.integers(1, 1 << 53), max_size=3).map(lambda found: dict(sorted(found.items())))


@st.composite
def task_specs(draw: st.DrawFn) -> TaskSpec:
    work = draw(commands | pythons | pool_calls)
    items = items_encode(draw(st.lists(texts, max_size=300)))
    names = (
        ("retry_on", st.sampled_from([1, 255, -9]))
        if isinstance(work, Command)
        else ("retry_on", st.sampled_from(["ValueError", "E"]))
    )
    return TaskSpec(
        work=work,
        count=items_count(items) or draw(st.integers(1, 1_000_000)),
        items=items,
        selectors=tuple(draw(st.lists(selectors, max_size=2))),
        retry=replace(draw(retries), **{names[0]: draw(st.lists(names[1], max_size=2).map(tuple))}),
        timeout_ms=draw(st.integers(0, 86_400_000)),
        grace_ms=draw(st.integers(0, 3_600_000)),
        resources=draw(resources),
        placement=draw(placements),
        ulimits=draw(
            st.sampled_from([Ulimits(), Ulimits(16 << 20, 16, 64 << 10), Ulimits(1 << 50, 1 << 20, 1 << 40)])
        ),
    )


@st.composite
def jobs(draw: st.DrawFn) -> JobSpec:
    return JobSpec(
        id=draw(ids),
        task=draw(task_specs()),
        priority=draw(st.integers(0, 100)),
        labels=dict(sorted(draw(st.dictionaries(ids, texts, max_size=2)).items())),
        max_failures=draw(st.integers(0, 10_000_000)),
        open=draw(st.booleans()),
        job_timeout_ms=draw(st.integers(0, 86_400_000)),
        queue_timeout_ms=draw(st.integers(0, 86_400_000)),
    )


@pytest.mark.tier(2)
@settings(max_examples=50, deadline=None)
@given(jobs())
def test_any_valid_job_is_accepted_and_decoded_unchanged(job: JobSpec):
    check_job(job)

    request = decode_request(SubmitJob, encode(SubmitJob(spec=job, token="t", token_at_ms=1)))

    assert isinstance(request, SubmitJob)
    assert request.spec == job


@pytest.mark.parametrize("kind", [JobSpec, TaskSpec, RetryPolicy, PlacementPolicy, Ulimits, Selector])
def test_every_number_has_bounds(kind: type):
    unbounded = [
        field.name
        for field in fields(kind)
        if get_origin(field.type) is not dict  # the user chooses the names of resources
        and int in (field.type, *get_args(field.type))
        and not any(isinstance(part, Rule) for part in get_args(field.type) if get_origin(field.type) is Annotated)
    ]

    assert unbounded == []


ITEMS = items_encode([1])
TASK = TaskSpec(Command(("true",)))


def of(**changes: object) -> JobSpec:
    return JobSpec("j", replace(TASK, **changes))


@pytest.mark.parametrize(
    ("job", "message"),
    [
        (JobSpec("", TASK), 'id = "": must be 1 to 128 letters'),
        (JobSpec("j\n", TASK), 'id = "j\\n": must'),
        (JobSpec("j" * 129, TASK), "must be 1 to 128 letters"),
        (JobSpec("j", TASK, on_failure=JobSpec("k", TASK)), 'on_failure.id = "k": is derived from'),
        (JobSpec("j"), "tasks: are missing"),
        (JobSpec("j", TASK, priority=101), "priority = 101: must be between 0 and 100"),
        (JobSpec("j", TASK, labels={"a b": ""}), 'labels = "a b": must be'),
        (JobSpec("j", TASK, labels={"a": "b" * 257}), "labels.a: must have 0 to 256 characters, got 257"),
        (of(count=-1), "count = -1: must be between 0 and"),
        (of(work=Python("m:f", runs_as="other")), 'runs_as = "other": must be'),
        (of(work=Python("m:f", runs_as="step")), "task: is a step, which only a workflow can start"),
        (of(count=10_000_001), "count = 10000001: must be between 0 and 10000000"),
        (of(count=2, items=ITEMS), "count = 2: differs from the number of items, 1"),
        (of(items=(b"\xff",)), "items: a block is not a msgpack array"),
        (of(items=(b"\x91" * 1_000_000 + b"\xc0",)), "items[0]: is not a msgpack array ("),
        (of(items=(b"\xdd\0\0\0\x01\xc0",)), "items: a block is not a msgpack array of at most"),
        (of(count=2, items=ITEMS * 2), "items[0]: must have 256 items, or fewer in the last block, got 1"),
        (of(count=257, items=items_encode([*range(256), {(1, 2): 3}])), "items[256]: cannot be written as JSON"),
        (of(items=(b"\x91\xa1\xff",)), "items[0]: cannot be written as JSON"),
        (of(work=Command(())), "argv: is empty"),
        (of(work=Command(("",))), "argv: is empty"),
        (of(work=Command(("a\0b",))), 'argv = "a\\u0000b": contains a NUL'),
        (of(work=Command(("echo", "\udce9"))), 'argv = "\\udce9": is not UTF-8'),
        (of(work=Command(("echo", 1))), "argv = 1: must be a string, not int"),
        (of(env={"A=": "b"}), 'env = "A=": is not a valid name'),
        (of(work=Command(("true",), result="stderr")), 'result = "stderr": must be one of stdout'),
        (of(work=Python("f")), 'function = "f": must be MODULE:FUNCTION'),
        (of(work=Python(":f")), "must be MODULE:FUNCTION"),
        (of(selectors=(Selector("a", "like", ("b",)),)), 'selectors.op = "like": must be one of eq'),
        (of(selectors=(Selector("a"),)), "selectors: eq needs 1 values, got 0"),
        (of(selectors=(Selector("a", "exists", ("b",)),)), "selectors: exists needs 0 values, got 1"),
        (of(selectors=(Selector("", "exists"),)), 'selectors.key = "": must be'),
        (of(selectors=(Selector("a", "exists"),) * 33), "selectors: must have 0 to 32 entries, got 33"),
        (
            of(selectors=(Selector("a", "regex", ("(",)),)),
            "selectors: the regex '(' does not compile (RE2): missing )",
        ),
        (of(retry=RetryPolicy(attempts=-1)), "retry.attempts = -1: must be between 1 and 1000000"),
        (of(retry=RetryPolicy(backoff_s=-1)), "retry.backoff_s = -1: must be between 0 and 2592000"),
        (of(retry=RetryPolicy(retry_on=("E",))), "only Python functions raise exceptions"),
        (of(retry=RetryPolicy(attempts=2.5)), "retry.attempts = 2.5: must be a whole number"),  # type: ignore[arg-type]
        (of(resources={"gpu": 0}), "resources.gpu = 0: must be between 1 and 9007199254740992"),
        (of(resources={"a b": 1}), 'resources = "a b": must be 1 to 128 letters'),
        (of(resources={f"r{i}": 1 for i in range(33)}), "resources: must have 0 to 32 entries, got 33"),
        (of(placement=PlacementPolicy("x")), 'placement.strategy = "x": must be one of spread, binpack'),
        (of(ulimits=Ulimits(open_files=3)), "ulimits.open_files = 3: must be between 16 and 1048576"),
        (of(timeout_ms=-1_500), "timeout_ms = -1500: must be between 0 and 2592000000"),
        (of(directory=Path("/")), 'directory = "/": must be a string, not PosixPath'),
        (of(grace_ms=3_600_001), "grace_ms = 3600001: must be between 0 and 3600000"),
        (
            of(items=items_encode(["x" * 10_000] * 500), count=500),
            "at most 4194304 bytes, got 5001574; put the items into files",
        ),
    ],
)
def test_an_error_contains_the_field_its_value_and_the_rule(job: JobSpec, message: str):
    with pytest.raises(InvalidField) as refusal:
        check_job(job)

    assert message in str(refusal.value)
    assert str(pickle.loads(pickle.dumps(refusal.value))) == str(refusal.value)


def test_an_error_about_a_job_file_uses_its_keys_and_units():
    true = {"argv": ["true"]}
    for tree, message in (
        ({**true, "timeout": "744h"}, 'timeout = "744h": must be between 1ms and 30d'),
        ({**true, "retries": 1, "backoff-max": "744h"}, 'backoff-max = "744h": must be between 0ms and 30d'),
        ({**true, "ulimits": {"memory": "1MiB"}}, 'ulimits.memory = "1MiB": must be between 16MiB and 1024TiB'),
    ):
        with pytest.raises(InvalidArgument) as refusal:
            parse_job(tree, "job.toml", None)
        assert str(refusal.value) == f"job.toml: {message}"

    with pytest.raises(InvalidField) as invalid:
        check_job(of(retry=RetryPolicy(retry_on=("E",))))
    assert str(invalid.value.in_file("job.toml")).startswith('job.toml: retry-on = "E": must be an exit')


def test_a_retry_policy_takes_missing_fields_from_another():
    defaults = RetryPolicy(9, 2, 60)
    some = RetryPolicy(attempts=0, backoff_s=0.007, retry_on=(2,))

    assert some.with_defaults(defaults) == RetryPolicy(0, 0.007, 60, (2,))
    assert RetryPolicy().with_defaults(defaults) == defaults


def test_a_retry_policy_allows_a_number_of_attempts_or_any():
    assert [RetryPolicy(3).allows_retry(failures) for failures in (1, 2, 3, 4)] == [True, True, False, False]
    assert RetryPolicy(0).allows_retry(10**9)
