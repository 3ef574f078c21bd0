"""The client for asyncio, with the methods of `tiflow.Client`."""

from tiflow.aio.client import Audit, Checkpoints, Client, JobHandle, Projects, Schedules, Secrets, Tokens
from tiflow.aio.pool import Pool

__all__ = ["Audit", "Checkpoints", "Client", "JobHandle", "Pool", "Projects", "Schedules", "Secrets", "Tokens"]
