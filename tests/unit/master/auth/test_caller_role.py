"""Somebody must decide about each request, field and option that the role `caller` could reach."""

from pathlib import Path
from unittest import mock
from unittest.mock import Mock

import pytest
from msgspec import inspect
from msgspec.structs import replace

from tests.support import code_attacks
from tiflow.errors import InvalidArgument, PermissionDenied
from tiflow.master.admission import data_calls
from tiflow.master.auth import callers
from tiflow.rpc.api.arguments import EncodedArguments, JsonArguments
from tiflow.rpc.api.bulk import BulkSignal
from tiflow.rpc.api.jobs import CancelJob
from tiflow.rpc.api.methods import METHODS
from tiflow.security.principal import CALLER, USER, VIEWER, Principal
from tiflow.security.rights import RIGHTS
from tiflow.spec.deployed import celery_messages
from tiflow.spec.option_kinds import DATA_OPTIONS, KINDS
from tiflow.v1 import tiflow_pb2 as public
from tiflow.web.routes import ROUTES

REMEDY = "decide whether this can carry code, and then update tests/support/code_attacks.py"


def words(table: dict[str, str]) -> dict[str, set[str]]:
    return {key: set(text.split()) for key, text in table.items()}


def test_each_request_and_field_is_decided():
    reachable = [kind for kind in METHODS.values() if kind.right.role == CALLER or CALLER in kind.right.also]
    kinds = (*reachable, EncodedArguments, JsonArguments, BulkSignal)
    fields = {kind.__name__: set(kind.__struct_fields__) for kind in kinds}

    assert fields == words(code_attacks.FIELDS), REMEDY
    assert all(kind.reads for kind in METHODS.values() if kind.right.role == VIEWER), REMEDY


def test_each_route_and_field_is_decided():
    found = {}
    for route in ROUTES:
        if RIGHTS[f"{route.method} /api/v1/{route.path}"].role == CALLER:
            fields = inspect.type_info(route.body).fields if route.body else ()
            found[f"{route.method} {route.path}"] = {field.name for field in fields}
    for method in public.DESCRIPTOR.services_by_name["Jobs"].methods:
        if RIGHTS[f"Jobs/{method.name}"].role == CALLER:
            messages = [method.input_type, *(one.message_type for one in method.input_type.fields)]
            found[f"Jobs/{method.name}"] = {field.name for one in filter(None, messages) for field in one.fields}

    assert found == words(code_attacks.BODIES), REMEDY


def test_each_option_is_decided():
    assert set(code_attacks.ALLOWED_OPTIONS.split()) == DATA_OPTIONS, REMEDY
    assert set(code_attacks.REFUSED_OPTIONS.split()) == KINDS.keys() - DATA_OPTIONS, REMEDY


def test_a_new_request_and_a_new_field_are_refused(monkeypatch: pytest.MonkeyPatch):
    class Hooked(CancelJob, frozen=True):
        right, if_unanswered = CancelJob.right, "any"
        hook: bytes = b""

    principal, request = Principal(USER, "web", CALLER), Hooked("job")
    with pytest.raises(PermissionDenied, match="Hooked: not allowed"):
        callers.check_request(principal, request)

    monkeypatch.setitem(callers.FIELDS, Hooked, callers.FIELDS[CancelJob])
    callers.check_request(principal, request)
    with pytest.raises(PermissionDenied, match=r"Hooked\.hook: not allowed"):
        callers.check_request(principal, replace(request, hook=b"pickle"))


def test_data_needs_a_deployed_function():
    template = Mock(version="")
    template.name = "#script"
    with pytest.raises(PermissionDenied, match="is not deployed"):
        data_calls.checked_call(Mock(), template, Mock(), 100)


def test_a_repeated_key_hides_no_pickle_in_a_signal():
    with pytest.raises(InvalidArgument, match="the same key twice"):
        data_calls.check_signal(bytes(code_attacks.Payloads(Path("marker")).hidden()))


def test_nested_headers_of_a_celery_message_are_not_checked_in_exponential_time():
    value, depth = "note", 12
    for _ in range(depth):
        value = {"headers": {"task": value}}

    with mock.patch.object(celery_messages, "_check_word") as check:
        celery_messages.check_is_data(code_attacks.message([[], {}, {"callbacks": [value]}]))

    assert check.call_count < 10 * depth


def test_a_celery_message_whose_body_is_an_object_is_refused():
    body = {"args": [{"__type__": "pickled", "__value__": ""}], "kwargs": {}, "canvas": {}}

    with pytest.raises(InvalidArgument, match="not a Celery message"):
        celery_messages.check_is_data(code_attacks.message(body, task="celery.starmap"))
