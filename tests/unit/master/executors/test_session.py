import asyncio
import math

import pytest

from tiflow.master.executors.session import SEND_QUEUE_MAX, Session
from tiflow.master.executors.usage import Sample
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.views.usage import ATTEMPTS_MAX


async def written(session: Session) -> list[pb.LeaderMessage]:
    messages = asyncio.Queue[pb.LeaderMessage]()
    await session.write_to(messages.put)
    writes = [messages.get_nowait() for _ in range(messages.qsize())]
    return [message for first in writes for message in (first, *first.more)]


def test_a_difference_counts_if_it_occurs_twice_in_a_row():
    session = Session("u1", 1)

    assert session.matches(placed=[1, 2, 3], held=[2, 3, 4])  # 1 has not arrived yet, 4 has just ended
    assert session.matches(placed=[1, 2, 3, 5], held=[1, 2, 3])
    assert session.matches(placed=[1, 2, 6], held=[1, 2])  # 5 has already ended, 6 is new
    assert not session.matches(placed=[1, 6], held=[1, 2])
    assert not session.matches(placed=[1], held=[1, 2])


async def test_queued_messages_and_the_last_one_are_written_in_order():
    session = Session("u1", 1)
    session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=1)))
    session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=2)))
    session.close(pb.LeaderMessage(expired=pb.Expired()))
    session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=3)))

    kinds = [message.WhichOneof("body") for message in await written(session)]

    assert kinds == ["events_ack", "events_ack", "expired"]


async def test_the_replies_to_a_final_report_are_not_merged():
    session = Session("u1", 1)
    session.final_report = True
    session.queue(pb.LeaderMessage(events_ack=pb.EventsAck(seq=1)))
    session.close(pb.LeaderMessage(expired=pb.Expired()))

    assert [len(message.more) for message in await written(session)] == [0, 0]


async def test_an_executor_that_does_not_read_loses_its_session():
    session = Session("u1", 1)
    for seq in range(SEND_QUEUE_MAX):
        session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=seq)))

    session.send(pb.LeaderMessage())

    assert session.closed
    assert await written(session) == []


async def test_a_message_that_is_not_urgent_is_written_with_the_next_one_or_later_alone():
    session = Session("u1", 1)
    messages = asyncio.Queue[pb.LeaderMessage]()
    writer = asyncio.create_task(session.write_to(messages.put))
    session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=1)), urgent=False)
    session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=2)))

    merged = await messages.get()
    session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=3)), urgent=False)

    assert [one.events_ack.seq for one in (merged, *merged.more)] == [1, 2]
    assert (await messages.get()).events_ack.seq == 3
    session.close()
    await writer


@pytest.mark.parametrize(
    "message",
    [
        pb.Usage(cpu_cores=math.nan),
        pb.Usage(cpu_cores=-1),
        pb.Usage(memory_bytes=(1 << 64) - 1),
        pb.Usage(attempts=[pb.AttemptUsage()] * (ATTEMPTS_MAX + 1)),
    ],
)
def test_an_impossible_sample_of_the_usage_is_ignored(message: pb.Usage):
    assert Sample(pb.Usage()).of_executor({}, 0) is not None
    assert Sample(message).of_executor({}, 0) is None
