"""Sends the final report of an executor whose agent has died.

The supervisor becomes this process when all children are dead. The reporter sends the outcomes of tasks that the
leader may not know, from the spool and the memory of worker processes. Then it ends the incarnation, so that the
leader can place the remaining tasks immediately instead of waiting for the lease to expire. That is safe, because no
process of a task is left. Late or repeated reports are harmless: the leader ignores reports of incarnations that have
ended. If no leader can be reached, the lease expires, and the next agent on the same data directory sends the
spool.
"""

import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence

import grpc
from msgspec import Struct, json

from tiflow.base import stderr
from tiflow.errors import InvalidArgument, escape
from tiflow.exec.agent import report_queue
from tiflow.exec.reports import salvage, spool
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.leader_search import Backoff, LeaderSearch
from tiflow.rpc.tiflow_pb2_grpc import SessionsStub
from tiflow.security.tls import Credentials, open_channel

REPORT_S_MAX = 4.0  #: covers an election; the next agent waits longer for the lock of the data directory
ANSWER_S_MAX = 1.0  #: timeout of one master, so that the others are tried, too
BACKOFF = Backoff(first_s=0.05, max_s=0.05)
LIFETIME_S_MAX = 30  #: releases the data directory even if gRPC or a traceback is blocked on stderr


class FinalReport(Struct, frozen=True):
    """The final report, which the agent gives to its supervisor in advance."""

    masters: tuple[str, ...]  #: addresses; the last known leader comes first
    hello: bytes  #: pb.Hello, encoded
    spool: str = ""  #: path of the spool; "": none
    credentials: Credentials = None


def encode_report(masters: Sequence[str], hello: pb.Hello, spool: str, credentials: Credentials) -> str:
    """Return a `FinalReport` as JSON, which the supervisor passes on. `spool`: path of the spool; "": none."""
    return json.encode(FinalReport(tuple(masters), hello.SerializeToString(), spool, credentials)).decode()


def deliver(report: FinalReport, until_s: float, found: Sequence[report_queue.PendingReport] = ()) -> str:
    """Send the report to the masters in turn, until the leader accepts it, at most until `until_s` (time.monotonic).

    `found`: ended tasks that may not be in the spool. Return "expired", "refused: …" or "no leader reached"."""
    hello = pb.Hello.FromString(report.hello)
    author, batches = spool.read(report.spool)
    if author is None or author.incarnation != hello.incarnation:
        batches = []
    batches += spool.batches(found, len(batches) + 1)
    messages = final_report(hello, batches)
    search = LeaderSearch(report.masters, BACKOFF)
    while time.monotonic() < until_s:
        answer = _send(search.address, report.credentials, messages, min(ANSWER_S_MAX, until_s - time.monotonic()))
        if answer.HasField("expired"):
            return "expired"
        if answer.HasField("refused") and answer.refused.code != "RESOURCE_EXHAUSTED":
            return f"refused: {answer.refused.reason}"
        time.sleep(search.failed(search.address, answer.redirect.leader))
    return "no leader reached"


def final_report(hello: pb.Hello, batches: Sequence[pb.Events]) -> list[pb.ExecutorMessage]:
    """Return the messages that end an incarnation, for a separate stream. The leader replies with `expired`."""
    events = [pb.ExecutorMessage(events=batch) for batch in batches]
    return [pb.ExecutorMessage(hello=hello), *events, pb.ExecutorMessage(goodbye=pb.Goodbye())]


def _send(
    address: str, credentials: Credentials, messages: Sequence[pb.ExecutorMessage], timeout_s: float
) -> pb.LeaderMessage:
    """Send messages to a master. Return its reply after the acknowledgments, or an empty message if none comes."""
    try:
        with open_channel(address, credentials, ()) as to_master:
            call: Iterator[pb.LeaderMessage] = SessionsStub(to_master).Session(
                iter(messages), timeout=max(timeout_s, 0.01)
            )
            return next((answer for answer in call if answer.WhichOneof("body") != "events_ack"), pb.LeaderMessage())
    except (grpc.RpcError, InvalidArgument):  # InvalidArgument: the certificate is being replaced
        return pb.LeaderMessage()


def main() -> None:
    """Run the reporter.

    The command-line arguments are the report as JSON, and descriptors for `salvage`: one for the ended commands, and
    one FD:SANDBOX for the memory of each worker process. Another inherited descriptor keeps the data directory
    locked."""
    signal.alarm(LIFETIME_S_MAX)
    found = [report for fd in sys.argv[2:3] for report in salvage.commands(int(fd))]
    for fd, sandbox in (argument.split(":", 1) for argument in sys.argv[3:]):
        found += salvage.reports(int(fd), sandbox)
    outcome = deliver(json.decode(sys.argv[1], type=FinalReport), time.monotonic() + REPORT_S_MAX, found)
    stderr.write_or_drop(
        f"tiflow executor: its agent died; its tasks were killed; reported to the leader: {escape(outcome)}\n"
    )
    os._exit(0)  # threads of gRPC may still run


if __name__ == "__main__":
    main()
