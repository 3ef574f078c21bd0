"""The one set of options."""

from datetime import timedelta
from typing import Any

import pytest

import tiflow
from tiflow.errors import InvalidArgument
from tiflow.python import running
from tiflow.spec import options, placeholders
from tiflow.spec.job_file import parse_job, with_options
from tiflow.spec.model import DEFAULT_RETRY, OWN_KEYS, Python, TaskSpec
from tiflow.spec.option_kinds import KINDS, Option
from tiflow.testing import eager


def test_each_option_has_a_check():
    assert list(options.Options.__annotations__) == list(KINDS)


@pytest.mark.parametrize("given", [{"memory": 4096}, {"memory": "512"}, {"resources": {"memory": 0.5e3}}], ids=str)
def test_a_small_memory_needs_a_unit_except_in_stored_code(given: dict[str, Any], monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(InvalidArgument, match="a number without a unit means bytes; add one"):
        tiflow.task(**given)(abs)
    with pytest.raises(InvalidArgument, match="a number without a unit means bytes; add one"):
        parse_job({"argv": ["true"], **given}, "job.toml", None)
    tiflow.task(memory="512KiB")(abs).options(memory=1 << 20)

    monkeypatch.setattr(running, "task_spec", TaskSpec(Python("old:workflow", rules=OWN_KEYS)))
    tiflow.task(**given)(abs).options(**given)


def test_a_new_option_must_decide_each_property():
    assert not Option._field_defaults


def test_python_and_job_files_give_the_same_job():
    file = {"argv": ["a"], "retries": 2, "timeout": "90s", "ulimits": {"open-files": 99, "memory": "1GiB"}}
    python = {"retries": 2, "timeout": timedelta(seconds=90), "ulimits": {"open_files": 99, "memory": 1 << 30}}

    assert parse_job(file, "job", None) == with_options(parse_job({"argv": ["a"]}, "job", None), python)


def test_an_explicit_backoff_wins_over_the_default_limit():
    policy = options.retry_policy({"retries": 1, "backoff": "1h"}).with_defaults(DEFAULT_RETRY)

    assert (policy.backoff_s, policy.backoff_max_s) == (3_600, 3_600)


@pytest.mark.parametrize(
    ("name", "value", "place"),
    [("id", "x", options.SUBMIT), ("cron", "* * * * *", options.START), ("recycle_after", 1, options.COMMAND)],
)
def test_an_option_that_cannot_apply_is_refused_by_name(name, value, place):
    with pytest.raises(InvalidArgument, match=f"{name}: does not apply to"):
        options.check_options({name: value}, place)


@pytest.mark.parametrize(("place", "other"), [(options.STEP, options.WORKFLOW), (options.WORKFLOW, options.STEP)])
def test_an_option_is_not_sent_back_and_forth_between_a_workflow_and_its_steps(place, other):
    for name in KINDS.keys() - place.options - other.options:
        with pytest.raises(InvalidArgument, match=f"{name}: does not apply to") as caught:
            options.check_options({name: 1}, place)
        assert place.remedy not in str(caught.value)


@pytest.mark.parametrize("name", ["backoff", "backoff_max"])
def test_a_backoff_needs_retries_but_a_task_can_turn_them_off(name):
    with eager(), pytest.raises(InvalidArgument, match=f"{name}: has no effect without retries"):
        tiflow.task(abs, **{name: 1}).start(1)
    retried = tiflow.task(abs, retries=2, **{name: 1})
    assert retried.options(retries=0)._explicit_options == {"retries": 0, name: 1}
    assert retried.options(retries=None)._explicit_options == {}
    assert with_options(parse_job({"argv": ["a"], "retries": 1}, "job", None), {name: 1})


def test_a_schedule_is_refused_where_it_would_start_a_single_run():
    with pytest.raises(InvalidArgument, match="cron: does not apply to a workflow; deploy"):
        tiflow.workflow(lambda: None).options(cron="@daily").start()


def test_a_limit_per_executor_is_refused_for_calls_that_are_admitted_separately():
    for place in (options.SUBMIT, options.EXECUTOR, options.STEP):
        with pytest.raises(InvalidArgument, match="max_per_executor: does not apply to"):
            options.check_options({"placement": {"max_per_executor": 1}}, place)


def test_variables_are_expanded_once_and_must_be_set():
    def fill(text: str) -> str:
        return placeholders.Values("$A").fill(text)

    assert placeholders.expand("X", "$A:${A}:$$A:{item}", {"A": "{item}"}, fill) == "{item}:{item}:$A:$A"
    with pytest.raises(ValueError, match=r"env.X: \$B is not set"):
        placeholders.expand("X", "$B", {})
