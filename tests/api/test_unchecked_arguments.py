"""How a replay compares arguments: it names the one that differs, and skips those that are marked as unchecked."""

import asyncio
import itertools
import runpy
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import tiflow
from tests.support.apps import write_app
from tests.support.calls import steps_of
from tests.support.cluster import Cluster, eventually
from tests.support.work.durable import replay
from tiflow.client.jobs.step_values import whole_value
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.testing import EagerClient, eager
from tiflow.testing import replay as check_replay

COUNTER = itertools.count()
COSTLY = tiflow.Limit("costly", rate="1000/s", cost="instructions")


@tiflow.task(name="deployed-name")
def ask(history, instructions=None, *, turn=None):
    return history, instructions, turn, tiflow.in_workflow()


@tiflow.workflow
def child(value):
    return value


def run_of(call):
    """Return a workflow that makes a call. The call is not among its arguments, so it stands for its code."""
    return tiflow.workflow(lambda: call())


#: a value that takes the fast path for scalars, and one that does not
VALUES = st.sampled_from([1, "a", [1], {"b": (2,)}])
CALLS = st.tuples(*[st.tuples(VALUES, st.booleans())] * 3)


@settings(max_examples=60)
@given(CALLS, CALLS, st.booleans())
def test_a_replay_names_exactly_the_arguments_that_both_versions_check_and_that_differ(before, after, has_keyword):
    def version(arguments):
        history, instructions, turn = (tiflow.unchecked(value) if mark else value for value, mark in arguments)
        return ask(history, instructions, turn=turn) if has_keyword else ask(history, instructions)

    names = ["history", "instructions", "turn"][: 2 + has_keyword]
    pairs = zip(names, before, after, strict=False)
    differing = [f"`{name}`" for name, old, new in pairs if old[0] != new[0] and not (old[1] or new[1])]
    deployed = [before]

    def chat():
        received = version(deployed[0])[:2]
        tiflow.signal("go").result()
        return received

    with eager():
        job = run_of(chat).start()
        deployed[0] = after
        job.signal("go")

        if differing:
            with pytest.raises(tiflow.TaskFailed, match=f"with another value of {' and '.join(differing)};"):
                job.result()
        else:
            assert job.result() == (before[0][0], before[1][0])


def test_every_kind_of_step_receives_the_value_itself(tiflow_eager: EagerClient):
    def varying():
        return tiflow.unchecked([next(COUNTER)])

    @tiflow.workflow
    def plain():
        values = [
            ask(varying())[0],
            ask.options(limit=COSTLY).submit(varying(), tiflow.unchecked(1 + next(COUNTER) % 9)).result()[0],
            child.submit(varying()).result(),
            child.start(value=varying()).result(),
            [int(tiflow.command(["echo", "{item}"], result="stdout")(tiflow.unchecked(next(COUNTER))))],
        ]
        tiflow.signal("go").result()
        return values

    job = plain.start()
    job.signal("go")

    assert [list(map(type, value)) for value in job.result()] == [[int]] * 5
    assert steps_of(job).steps[0].arguments.startswith("history=[")


def test_an_awaited_call_keeps_the_state_of_an_unchecked_argument(tiflow_eager: EagerClient):
    @tiflow.workflow
    async def racing():
        shared = [1]

        async def change():
            shared.append(2)

        async def call():
            return await ask(tiflow.unchecked(shared), turn=1)

        return (await asyncio.gather(call(), change()))[0][0]

    assert racing.start().result() == [1]


def test_a_mark_inside_a_value_is_refused(tiflow_eager: EagerClient):
    with pytest.raises(TypeError, match="must wrap a whole argument"):
        run_of(lambda: ask([tiflow.unchecked(1)])).start().result()


def test_only_the_code_of_a_running_workflow_is_in_a_workflow(tiflow_eager: EagerClient):
    probe, value = run_of(lambda: (tiflow.in_workflow(), ask(0)[-1])), [1]

    assert probe.start().result() == (True, False)
    assert probe() == (False, False)
    assert tiflow.unchecked(value) is value


@pytest.mark.tier(2)
def test_a_named_step_runs_in_the_process_of_its_workflow(client: tiflow.Client):
    @tiflow.workflow
    def named():
        ask.options(name="load-orders")(1)
        ask.options(name="load-users").submit(2).result()
        ask(3)

    job = named.start()
    job.result(timeout=60)

    assert [(step.name, step.task) for step in steps_of(job).steps] == [
        ("load-orders", 0),
        ("load-users", 2),
        ("ask", 0),
    ]
    with pytest.raises(InvalidArgument, match="name: does not apply"):
        ask.options(name="job").start(1)


@pytest.mark.tier(2)
def test_a_replay_that_differs_offers_the_remedy_that_fits(client: tiflow.Client):
    @tiflow.workflow
    def varying(has_other_step):
        fence = tiflow.current().fence
        ask.options(name=f"ask-{fence * has_other_step}")("hi", [fence])
        replay()

    with pytest.raises(tiflow.TaskFailed, match=r"value of `instructions`; an argument must .* tiflow.unchecked"):
        varying.start(False).result(timeout=60)
    with pytest.raises(tiflow.TaskFailed, match="must take the same steps") as raised:
        varying.start(True).result(timeout=60)
    assert "tiflow.unchecked" not in str(raised.value)


CHAT = """
import contextlib
from unittest import mock

@tiflow.task
def ask_model(history, instructions, temperature):
    return instructions

@tiflow.workflow
def chat(has_one_digest):
    # as in the stored steps of earlier releases
    one_digest = mock.patch("tiflow.replay.arguments.StepArguments.short_digests", return_value=b"")
    with one_digest if has_one_digest else contextlib.nullcontext():
        first = ask_model(["hi"], "Be brief.", 0.2)
    tiflow.signal("message").result()
    return first, ask_model(["hi"], "Be brief.", 0.2)
"""


@pytest.mark.tier(2)
def test_an_edited_prompt_is_named_and_can_be_marked_afterwards(
    client: tiflow.Client, cluster: Cluster, tmp_path: Path
):
    client.apps.deploy(write_app(tmp_path, CHAT))
    new, old = (client.function("shop/chat").start(has_one_digest) for has_one_digest in (False, True))
    eventually(lambda: all("signal" in "".join(job.info().waiting) and not job.info().running for job in (new, old)))

    client.apps.deploy(write_app(tmp_path, CHAT.replace("Be brief.", "Be polite.")))
    with pytest.raises(FailedPrecondition, match=r"another value of `instructions` .*tiflow.unchecked"):
        new.upgrade()
    with pytest.raises(FailedPrecondition, match="with other arguments"):
        old.upgrade()
    with pytest.raises(AssertionError, match="another value of `instructions`"):
        check_replay(runpy.run_path(str(tmp_path / "tasks.py"))["chat"], new)

    marked = CHAT.replace('"Be brief."', 'tiflow.unchecked("Be polite.")')
    client.apps.deploy(write_app(tmp_path, marked.replace("0.2", "0.9")))
    with pytest.raises(FailedPrecondition, match="another value of `temperature`"):
        new.upgrade()

    client.apps.deploy(write_app(tmp_path, marked))
    assert new.upgrade().warnings == ()
    assert "compared only the kind and the name" in cluster.cli("job", "upgrade", old.id, check=True).stderr
    for job in new, old:
        job.signal("message")
        assert job.result(timeout=60) == ("Be brief.", "Be polite.")
    assert uncompared(client, new) == ("instructions",)
    assert uncompared(client, old) == ("history", "instructions", "temperature")


@pytest.mark.tier(2)
def test_an_argument_that_was_recorded_as_unchecked_is_never_shown_as_certain(client: tiflow.Client, tmp_path: Path):
    client.apps.deploy(write_app(tmp_path, CHAT.replace('"Be brief."', 'tiflow.unchecked("Be polite.")')))
    job = client.function("shop/chat").start(False)
    eventually(lambda: "signal" in "".join(job.info().waiting) and not job.info().running)
    client.apps.deploy(write_app(tmp_path, CHAT))
    job.upgrade()

    assert uncompared(client, job) == ("instructions",)


def uncompared(client: tiflow.Client, job: tiflow.Job) -> tuple[str, ...]:
    return whole_value(client, job.id, job.uid, 1, 60, is_arguments=True).unchecked
