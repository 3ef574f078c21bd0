"""A job type whose workers hang in their first attempt, each in the way that its name says."""

import asyncio
import os
import signal
import threading

from tiflow.framework import JobMaster, Worker


def hang_here() -> None:
    threading.Event().wait()


class Hangs(Worker):
    heartbeat_timeout_s = 8

    async def run(self) -> None:
        self.report({"at": 7})
        await self.load("nothing")  # the status is sent meanwhile
        match self.name if self.attempt == 1 else "":
            case "loop":
                hang_here()
            case "frozen":
                os.kill(os.getpid(), signal.SIGSTOP)
            case "thread":
                self.expect_progress(3)
                await asyncio.to_thread(hang_here)
            case "exit":
                asyncio.get_running_loop().run_in_executor(None, hang_here)
            case "idle":
                await asyncio.sleep(9)


class Hanging(JobMaster):
    worker = Hangs

    async def run(self) -> None:
        await self.set_workers({name: {} for name in ("loop", "frozen", "thread", "exit", "idle")})
        await self.workers_ended()
