"""The error of a write without an answer says how to repeat the write safely, or how to find out what happened."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import json
from starlette.requests import Request

from tests.support.calls import start_command
from tests.support.foreign_objects import Scene, own_request
from tiflow import Job
from tiflow.client.client import Client
from tiflow.errors import OutcomeUnknown, Unavailable
from tiflow.rpc.api.blobs import HolderRequest
from tiflow.rpc.api.jobs import PauseJob
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.api.request import SAFE
from tiflow.rpc.api.request import Request as ApiRequest
from tiflow.rpc.channel import Channel
from tiflow.rpc.status import no_answer
from tiflow.security.principal import Caller, Principal
from tiflow.web.route import CALLER, ReplicaPosition
from tiflow.web.routes import ROUTES

#: the writes that have a second effect if a user simply repeats them
UNSAFE = (
    "(Submit|Clone|Retry|Delete)Job|Start.*|SubmitCalls|SendSignal|TriggerSchedule|RollbackApp|RaftTransfer"
    "|HoldCluster|CreateToken|Acknowledge.*|RevokeCertificates"
)


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client whose requests time out."""
    silence = Mock(side_effect=no_answer())
    monkeypatch.setattr(Channel, "unary_unary", silence)
    monkeypatch.setattr(Channel, "duplex", silence)
    with Client("127.0.0.1:1") as client:
        client.services.masters.timeout_s = 0.001
        yield client


@pytest.mark.parametrize("base", [ApiRequest[None], HolderRequest[None], PauseJob])
def test_a_write_cannot_inherit_its_advice(base: Any):
    with pytest.raises(TypeError, match="Forgotten: must declare `if_unanswered`"):

        class Forgotten(base, frozen=True):
            right = PauseJob.right


def test_each_write_has_its_own_advice(client: Client):
    reference = (Path(__file__).parents[3] / "docs/reference/cli.md").read_text()
    for name, kind in METHODS.items():
        if kind.reads:
            continue
        request = own_request(kind, Scene())
        client.services.masters.outage = None  # otherwise the later requests would not be sent
        with pytest.raises(OutcomeUnknown) as caught:
            client.services.masters.call(request)

        assert str(caught.value).endswith(request.advice())
        assert not (re.fullmatch(UNSAFE, name) and SAFE in str(caught.value)), name
        for command in re.findall(r"`tiflow (\w+(?: \w+)?)", request.advice()):
            assert f"# tiflow {command}\n" in reference


def test_the_error_of_a_start_names_its_id(client: Client):
    for start in (client.function("shop/send").start, lambda: start_command(client, ["true"])):
        client.services.masters.outage = None  # otherwise the second start would not be sent
        with pytest.raises(OutcomeUnknown) as caught:
            start()

        assert f"give it the id {caught.value.job_id} " in str(caught.value)


@pytest.mark.parametrize("failure", [OutcomeUnknown("no answer"), None])
def test_the_key_in_the_error_of_a_request_repeats_that_request(client: Client, failure: Exception | None):
    client.services.masters.calling = call = Mock(side_effect=[failure or (), ()])
    client.services.masters.streaming = Mock(side_effect=Unavailable("no leader"))
    job = Job(client, "order", 1)
    with pytest.raises(OutcomeUnknown) as caught:
        job.ask("pay", 5)

    job.signal("pay", 5, key=re.findall("the key '(.*)'", str(caught.value))[0])

    first, second = call.call_args_list
    assert first.args == second.args


async def post(path: str, body: object, key: str, failure: Exception | None) -> tuple[str, Any]:
    """Return the error of a route whose write fails in this way, and that write."""
    (route,) = (one for one in ROUTES if (one.method, one.path) == ("POST", path))
    master = Mock(ask=AsyncMock(side_effect=failure), stream=Mock(side_effect=Unavailable("no leader")))
    scope = {
        "type": "http",
        "path": path,
        "path_params": dict.fromkeys(re.findall(r"{(\w+)}", path), "x"),
        "query_string": b"wait=0s" if path.endswith("ask") else b"",
        "headers": [(b"idempotency-key", key.encode())],
        CALLER: Caller(Principal("user", "ada", "admin")),
    }
    receive = AsyncMock(return_value={"type": "http.request", "body": json.encode(body)})
    response = await route.serve(master, Request(scope, receive), ReplicaPosition(1, "m1", 0, True))
    assert response.status_code == 504, response.body
    return json.decode(response.body)["message"], master.ask.call_args.args[0]


@pytest.mark.parametrize("failure", [OutcomeUnknown("the leader is not responding"), TimeoutError()])
@pytest.mark.parametrize(
    ("path", "key", "advice"),
    [
        ("apps/{app}/functions/{function}/start", "", "give it the id x-"),
        ("schedules/{name}/trigger", "", "can start a second run"),
        ("schedules/{name}/trigger", "k", "with the idempotency key k"),
        ("leader/resign", "k", "can move the leadership again"),
        ("jobs/{id}/pause", "", SAFE),
    ],
)
async def test_rest_gives_the_advice_of_the_write(path: str, key: str, advice: str, failure: Exception):
    message, _ = await post(path, {}, key, failure)

    assert advice in message


async def test_rest_names_the_key_of_a_request_whose_reply_is_unknown():
    message, first = await post("jobs/{id}/ask", {"name": "pay"}, "", None)
    _, second = await post("jobs/{id}/ask", {"name": "pay"}, message.split()[-1], None)

    assert first == second
