"""A job type with two kinds of workers. The client asks the server, which runs until its job master ends."""

import asyncio
from contextlib import suppress

from tiflow.errors import Unavailable
from tiflow.framework import Final, JobMaster, Request, Worker, WorkerSpec, WorkerView

BODY = bytes(range(256)) * 32_768  # 8 MiB, the largest body


class Server(Worker):
    async def on_start(self) -> None:
        self.route("POST", "/reversed", self._reverse)

    async def run(self) -> None:
        await asyncio.Event().wait()

    async def _reverse(self, request: Request) -> bytes:
        return request.body[::-1]


class Client(Worker):
    async def run(self) -> bool:
        while True:
            with suppress(Unavailable):  # the server has not started yet
                response = await self.request("server", "POST", "/reversed", BODY)
                return response.body == BODY[::-1]
            await asyncio.sleep(0.1)


class Relay(JobMaster):
    kinds = {"server": Server, "client": Client}

    async def on_start(self) -> None:
        self.answered = asyncio.Event()

    async def run(self) -> dict[str, object]:
        server = WorkerSpec(kind="server", selectors=["zone=a"])
        await self.set_workers({"server": server})
        await self.set_workers({"server": server, "client": WorkerSpec(kind="client", selectors=["zone=b"])})
        await self.answered.wait()
        return {"is_correct": self.workers["client"].result, "server": self.workers["server"].executor}

    async def on_failed(self, worker: WorkerView) -> None:
        raise Final(worker.error)

    async def on_finished(self, worker: WorkerView) -> None:
        self.answered.set()
