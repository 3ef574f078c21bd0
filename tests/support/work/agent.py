"""An agent of pydantic-ai as an async workflow. Its tools are the workflow's own code, and take steps."""

import asyncio
from pathlib import Path

from pydantic_ai import Agent, RunContext
from pydantic_ai.models.test import TestModel

import tiflow
from tests.support.work.durable import note, wait_for
from tiflow.pydantic_ai import TiflowDurability

# The model calls each tool once, and then answers with their results.
agent = Agent(TestModel(), name="waiter", deps_type=Path, capabilities=[TiflowDurability()])


@agent.tool(metadata={"tiflow": False})
async def weather(context: RunContext[Path], city: str) -> str:
    await note(context.deps / "log", "weather")
    return await wait_for(context.deps / "gate", "sunny")


@agent.tool(metadata={"tiflow": False})
async def book_table(context: RunContext[Path]) -> str:
    await note(context.deps / "log", "book_table")
    async with asyncio.timeout(3_600):
        return await tiflow.signal("approval")


@tiflow.workflow
async def assistant(question: str, directory: Path) -> str:
    result = await agent.run(question, deps=directory)
    return result.output
