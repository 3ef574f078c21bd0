"""Simulated executors. Each has its own connection and speaks the real session protocol, but runs nothing: it reports
every task as succeeded at once, without a result. Tasks of jobs whose id begins with `endless` run until revoked.

    python -m tests.support.simulated_executors --join 127.0.0.1:10240 --count 1000 --slots 4

Prints `ready` when all have a lease, and `lease_lost NAME` when one would have killed its tasks. Ends when stdin is
closed, without a goodbye, like machines that fail.
"""

# ruff: noqa: E402  gRPC reads its settings when it is imported

from tiflow.daemon import eventloop
from tiflow.rpc.leader_search import LeaderSearch
from tiflow.spec.causes import Cause

eventloop.prepare_grpc()

import argparse
import asyncio
import gc
import os
import random
import sys
from threading import Thread
from time import monotonic
from typing import Any

import grpc.aio

from tiflow import __version__
from tiflow.base.bitsets import runs
from tiflow.base.ids import new_uid
from tiflow.daemon.connections import raise_file_limit
from tiflow.exec.net import session as real
from tiflow.exec.net.timing import BACKOFF, SessionTiming
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.options import MESSAGE_BYTES_MAX
from tiflow.rpc.tiflow_pb2_grpc import SessionsStub
from tiflow.security.local_key import LocalKey
from tiflow.security.tls import open_aio_channel

OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
]
EVENTS_MAX, BATCHES_MAX = 512, 2
RNG = random.Random()


class SimulatedExecutor:
    """Follows the timing of `tiflow.exec.net.session`."""

    def __init__(self, name: str, slots: int, masters: list[str]) -> None:
        self.has_lease = asyncio.Event()
        self._hello = pb.Hello(
            uid=new_uid(RNG), name=name, address=f"{name}.invalid:1", slots=slots, version=__version__
        )
        self._key = LocalKey.load("executor", name)
        self._search = LeaderSearch(masters, BACKOFF, RNG)
        self._leader = ""
        self._timing = SessionTiming()
        self._received_at = 0.0
        self._seq = 0
        self._sent: dict[int, float] = {}  #: heartbeat → time when it was sent
        self._wake = eventloop.Wakeup()
        self._begin_incarnation()

    def _begin_incarnation(self) -> None:
        self._hello.boot_id, self._hello.incarnation = new_uid(RNG), 0
        self._lease_until = 0.0
        self._running: dict[int, pb.Assignment] = {}
        self._events: list[pb.TaskEvent] = []
        self._in_flight: dict[int, pb.Events] = {}

    async def run(self) -> None:
        while True:
            address, self._leader = self._search.address, ""
            try:
                self._check_lease()
                async with open_aio_channel(address, self._key, OPTIONS) as channel:
                    await self._run_stream(SessionsStub(channel).Session())
            except TimeoutError:
                self._timing.take_timeout()
            except (grpc.RpcError, asyncio.InvalidStateError, ConnectionError):
                pass
            spread_s = self._timing.spread_s(self._lease_until - monotonic())
            await asyncio.sleep(self._search.failed(address, self._leader, spread_s=spread_s))

    async def _run_stream(self, stream: Any) -> None:
        self._hello.held[:] = self._held()
        async with asyncio.timeout(self._timing.connect_s_max):
            await stream.write(pb.ExecutorMessage(hello=self._hello))
        async with asyncio.timeout(self._timing.welcome_s_max):
            self._handle(await stream.read())
        tasks = [asyncio.create_task(self._send(stream)), asyncio.create_task(self._receive(stream))]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        done.pop().result()

    def _held(self) -> list[int]:
        events = [*self._events, *(event for batch in self._in_flight.values() for event in batch.events)]
        return list({*self._running, *(event.fence for event in events)})

    def _check_lease(self, *, expired: bool = False) -> None:
        if expired or 0 < self._lease_until < monotonic():
            print("lease_lost", self._hello.name, flush=True)
            self._begin_incarnation()
            raise ConnectionError

    async def _send(self, stream: Any) -> None:
        for batch in list(self._in_flight.values()):
            await stream.write(pb.ExecutorMessage(events=batch))
        beats, last_beat_at, kept_at = 0, float("-inf"), 0.0
        while monotonic() <= self._received_at + self._timing.silence_s_max:
            if monotonic() >= last_beat_at + self._timing.interval_s:
                beats, last_beat_at = beats + 1, monotonic()
                if beats % real.HELD_BEATS == 0:
                    await stream.write(pb.ExecutorMessage(held=pb.Held(fences=self._held())))
                self._seq += 1
                self._sent[self._seq] = monotonic()
                left_ms = max(0, int((self._lease_until - monotonic()) * 1_000))
                await stream.write(pb.ExecutorMessage(heartbeat=pb.Heartbeat(seq=self._seq, lease_left_ms=left_ms)))
            if monotonic() >= kept_at:
                kept_at = monotonic() + real.KEPT_S
                await stream.write(pb.ExecutorMessage(kept=pb.Kept()))
            while self._events and len(self._in_flight) < BATCHES_MAX:
                self._seq += 1
                batch = self._in_flight[self._seq] = pb.Events(seq=self._seq, events=self._events[:EVENTS_MAX])
                del self._events[:EVENTS_MAX]
                await stream.write(pb.ExecutorMessage(events=batch))
            wake_at = min(last_beat_at + self._timing.interval_s, self._received_at + self._timing.silence_s_max)
            await self._wake.wait(max(0.0, wake_at - monotonic()))

    async def _receive(self, stream: Any) -> None:
        while True:
            self._handle(await stream.read())
            self._wake.set()

    def _handle(self, message: Any) -> None:
        if message is grpc.aio.EOF:
            raise ConnectionError
        self._received_at = monotonic()
        match message.WhichOneof("body"):
            case "welcome":
                self._welcome(message.welcome)
            case "lease_grant":
                self._renew(message.lease_grant)
            case "assignments":
                for assignment in message.assignments.assignments:
                    if endless := assignment.job_id.startswith("endless"):
                        self._running[assignment.fence] = assignment
                    self._report(assignment, Cause.STARTED if endless else Cause.SUCCEEDED)
            case "revoke":
                for fence in self._running.keys() & message.revoke.fences:
                    self._report(self._running.pop(fence), Cause.CANCELED)
            case "events_ack":
                self._in_flight = {seq: one for seq, one in self._in_flight.items() if seq > message.events_ack.seq}
            case "expired":
                self._check_lease(expired=True)
            case "redirect" | "refused":
                self._leader = message.redirect.leader
                raise ConnectionError
        for following in message.more:
            self._handle(following)

    def _welcome(self, welcome: pb.Welcome) -> None:
        self._hello.cluster_id, self._hello.incarnation = welcome.cluster_id, welcome.incarnation
        self._timing = SessionTiming.of(welcome)
        self._search.reset()
        for fence in welcome.unknown:
            self._running.pop(fence, None)

    def _renew(self, grant: pb.LeaseGrant) -> None:
        self._check_lease()
        ttl_s = self._timing.take_grant(grant)
        self._lease_until = max(self._lease_until, self._sent.pop(grant.seq) + ttl_s)
        self.has_lease.set()

    def _report(self, assignment: pb.Assignment, cause: Cause) -> None:
        left = int.from_bytes(assignment.left, "little")
        for start, stop in runs(left, assignment.start) if left else [(assignment.start, assignment.stop)]:
            run_us = 100 * (stop - start) if cause is Cause.SUCCEEDED else 0
            self._events.append(
                pb.TaskEvent(fence=assignment.fence, start=start, stop=stop, cause=cause, run_us=run_us)
            )


async def simulate(masters: list[str], count: int, slots: int, prefix: str, at_once: int) -> None:
    executors = [SimulatedExecutor(f"{prefix}-{number}", slots, masters) for number in range(count)]

    def exit_with_stdin() -> None:
        sys.stdin.read()
        os._exit(0)

    # After a crash, any other kind of thread would keep the process alive, and hide the error.
    Thread(target=exit_with_stdin, daemon=True).start()
    async with asyncio.TaskGroup() as group:
        for number, executor in enumerate(executors):
            if number >= at_once:  # on a busy machine, this process would miss its own timeouts
                await executors[number - at_once].has_lease.wait()
            group.create_task(executor.run())
        for executor in executors:
            await executor.has_lease.wait()
        print("ready", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--join", required=True, help="Addresses of the masters, separated by commas.")
    parser.add_argument("--count", type=int, default=1, help="Number of executors.")
    parser.add_argument("--slots", type=int, default=1, help="Slots of each executor.")
    parser.add_argument("--prefix", default=f"sim{os.getpid()}", help="Beginning of their names.")
    parser.add_argument("--at-once", type=int, default=100, help="Executors that join at the same time.")
    options = parser.parse_args()
    raise_file_limit()
    gc.set_threshold(100_000)
    eventloop.run(simulate(options.join.split(","), options.count, options.slots, options.prefix, options.at_once))


if __name__ == "__main__":
    main()
