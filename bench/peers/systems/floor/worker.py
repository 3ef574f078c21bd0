"""A worker of the floor. Its standard input is a socket, on which each message from the executor grants the slot."""

import pickle
import socket
import sys

from msgspec import msgpack

from bench.peers.systems.floor.messages import WORKER_MESSAGE_BYTES_MAX, WORKFLOW, Call, Report
from bench.peers.task import tally, work

TASKS = {"work": work, "tally": tally}

decode_calls = msgpack.Decoder(list[Call]).decode


class Worker:
    def __init__(self) -> None:
        self._executor = socket.socket(fileno=sys.stdin.fileno())
        self._unsent: list[Report] = []

    def serve(self) -> None:
        self._executor.send(b".")
        while message := self._executor.recv(WORKER_MESSAGE_BYTES_MAX):
            for call in decode_calls(message):
                self._run(call)
            self._send_reports()

    def _run(self, call: Call) -> None:
        argument = pickle.loads(call.argument)
        result = self._count_to(call, argument) if call.function == WORKFLOW else TASKS[call.function](argument)
        self._unsent.append(Report(call.id, call.fence, is_step=False, value=pickle.dumps(result)))

    def _count_to(self, call: Call, steps: int) -> int:
        """Run the workflow. Only a further step waits for a commit, so the last step shares an entry with the end."""
        total = 0
        for _ in range(steps):
            if self._unsent:
                self._send_reports()
                self._executor.recv(1)
            total = work(total + 1)
            self._unsent.append(Report(call.id, call.fence, is_step=True, value=pickle.dumps(total)))
        return total

    def _send_reports(self) -> None:
        self._executor.send(msgpack.encode(self._unsent))
        self._unsent.clear()


if __name__ == "__main__":
    Worker().serve()
