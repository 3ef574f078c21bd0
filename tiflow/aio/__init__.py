"""The client for asyncio, with the methods of `tiflow.Client`."""

from tiflow.aio.client import Checkpoints, Client, JobHandle, Projects, Schedules, Tokens
from tiflow.aio.pool import Pool

__all__ = ["Checkpoints", "Client", "JobHandle", "Pool", "Projects", "Schedules", "Tokens"]
