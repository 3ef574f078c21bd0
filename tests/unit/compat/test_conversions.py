"""Stored forms become today's types. tests/system/upgrade opens the data that the real releases have written."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack
from msgspec.structs import replace

from tiflow.compat import rows, versions, wire
from tiflow.spec.deployed.apps import AppVersion
from tiflow.spec.model import NO_APP, AppSpec, Python, TaskSpec

TASK = TaskSpec(Python("shop:send"), env={"TIFLOW_APP": "shop", "OWN": "1"})
WORDS = st.lists(st.from_regex(r"[a-z][a-z._]{0,5}", fullmatch=True), max_size=3).map(tuple)
APPS = st.builds(
    AppSpec,
    defaults=st.sampled_from([b"{}", b'{"retries":3}']),
    modules=WORDS,
    middleware=WORDS,
    qualified=WORDS,
    startable=st.none() | WORDS,
    shared_as=st.sampled_from(["", "shop"]),
    forks_anyway=st.sampled_from(["", "always", "prefork"]),
    requires_python=st.sampled_from([None, "", ">=3.12"]),
    celery=st.sampled_from([b"", b'{"app":"shop:app"}']),
    broker_url=st.sampled_from(["", "tiflow://shop"]),
    is_converted=st.just(False),
)


def version_with(app: AppSpec) -> AppVersion:
    return AppVersion("0" * 12, replace(TASK, app=app))


@given(APPS)
def test_a_version_keeps_its_facts_in_the_form_of_the_previous_release(app: AppSpec):
    sent = wire.version_to_send(version_with(app), format=4)
    read = versions.read_version(sent).code

    assert sent.code.app == NO_APP
    assert read == replace(TASK, app=replace(app, is_converted=True))
    assert wire.task_to_send(read) == sent.code


@given(APPS.filter(lambda app: app != NO_APP))
def test_a_version_in_the_present_form_is_never_converted(app: AppSpec):
    version = version_with(app)

    assert versions.read_version(wire.version_to_send(version, format=5)) == version
    assert wire.task_to_send(version.code) == version.code


def test_a_dollar_sign_in_the_defaults_is_not_expanded_by_an_older_executor():
    sent = wire.version_to_send(version_with(AppSpec(defaults=b'{"labels":{"a":"$HOME"}}')), format=4)

    assert not any("$" in value for value in sent.code.env.values())
    assert json.loads(versions.read_version(sent).code.app.defaults) == {"labels": {"a": "$HOME"}}


@pytest.mark.parametrize("app", [NO_APP, AppSpec(shared_as="shop")])
def test_a_callers_variable_changes_no_fact_of_a_version(app: AppSpec):
    code = versions.read_version(version_with(app)).code
    forged = replace(code, env={"TIFLOW_APP_SHARING": "other"})

    assert versions.read_task(wire.task_to_send(forged)).app.shared_as == app.shared_as


def test_removed_fields_are_dropped_from_rows_and_from_patches():
    history = {"id": "a", "named_at_ms": 1}
    stored = ([{"histories": [history, history]}], [(0, 1, {"histories": [history]})], [7])

    read = msgpack.decode(rows.read_changes("cluster", msgpack.encode(stored)))

    assert read == [[{"histories": [{"id": "a"}] * 2}], [[0, 1, {"histories": [{"id": "a"}]}]], [7]]
