"""The stream of a session, against a server of grpcio."""

from unittest.mock import Mock

import grpc
import pytest

from tests.support.ports import free_port
from tests.unit.exec.fake_leader import FakeLeader, python
from tiflow.exec.net.stream import SessionStream, connect
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.status import CallError

HELLO = pb.ExecutorMessage(hello=pb.Hello())


async def test_the_greeting_comes_first_even_if_the_server_is_faster():
    stream, transport = SessionStream(), Mock(**{"is_closing.return_value": False})
    empty_settings = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])

    stream.connection_made(transport)
    stream.data_received(empty_settings)
    await stream.wait_for_settings()

    assert transport.write.call_args_list[0].args[0].startswith(b"PRI * HTTP/2.0")


async def test_messages_that_exceed_the_windows_of_http_arrive_in_order(leader):
    async with connect(leader.address, None, 60) as stream:
        stream.begin(leader.address, None)
        stream.send(HELLO)
        for seq in range(1, 5):
            event = pb.TaskEvent(fence=seq, results=bytes(3 << 20))
            stream.send(pb.ExecutorMessage(events=pb.Events(seq=seq, events=[event])))
        assert (await stream.read()).HasField("welcome")
        assert [(await stream.read()).events_ack.seq for _ in range(4)] == [1, 2, 3, 4]

        leader.assign(python(1, "m:f", items=bytes(12 << 20)))
        assert len((await stream.read()).assignments.assignments[0].items) == 12 << 20
        stream.finish()
        assert await stream.read() is None


async def test_no_message_is_handled_after_the_handler_has_raised(leader):
    handled = []

    def handle(message):
        handled.append(message.WhichOneof("body"))
        if message.HasField("expired"):
            raise EOFError

    leader.send(expired=pb.Expired())
    leader.assign(python(1, "m:f"))
    async with connect(leader.address, None, 60) as stream:
        stream.begin(leader.address, None)
        stream.send(HELLO)
        with pytest.raises(EOFError):
            await stream.deliver(handle)

    assert handled == ["welcome", "expired"]


async def test_a_status_and_a_closed_port_raise_an_error(lead, monkeypatch):
    async def refuse(self, requests, context):
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, "who?")

    monkeypatch.setattr(FakeLeader, "Session", refuse)
    leader = await lead()
    async with connect(leader.address, None, 60) as stream:
        stream.begin(leader.address, None)
        with pytest.raises(CallError, match="who"):
            await stream.read()

    with pytest.raises(CallError, match="Errno 111"):
        async with connect(f"localhost:{free_port()}", None, 60):
            pass
