"""An agent of pydantic-ai as an async workflow. Its model calls and its tools are steps, and the
model's tokens are streamed to a web app."""

import asyncio
from pathlib import Path

from pydantic_ai import Agent, ModelMessagesTypeAdapter, PartDeltaEvent, RunContext, TextPartDelta
from pydantic_ai.models.test import TestModel
from pydantic_ai.models.wrapper import WrapperModel

import tiflow
from tests.support.work.durable import note, wait_for

MODEL = TestModel()  # calls each tool once, and then answers with their results
#: the fields of messages that differ in each replay, and so must not be among the arguments of a step
VOLATILE = {"timestamp": True, "run_id": True, "conversation_id": True, "parts": {"__all__": {"timestamp"}}}


@tiflow.task(retries=3)
async def ask_model(history, settings, parameters):
    messages = ModelMessagesTypeAdapter.validate_python(history)
    async with MODEL.request_stream(messages, settings, parameters) as stream:
        async for event in stream:
            if isinstance(event, PartDeltaEvent) and isinstance(event.delta, TextPartDelta):
                tiflow.publish("tokens", event.delta.content_delta)
    return stream.get()


class ModelInSteps(WrapperModel):
    async def request(self, messages, settings, parameters):
        history = ModelMessagesTypeAdapter.dump_python(messages, exclude={"__all__": VOLATILE})
        return await ask_model(history, settings, parameters)


agent = Agent(ModelInSteps(MODEL), deps_type=Path)


@agent.tool
async def weather(context: RunContext[Path], city: str) -> str:
    await note(context.deps / "log", "weather")
    return await wait_for(context.deps / "gate", "sunny")


@agent.tool
async def book_table(context: RunContext[Path]) -> str:
    await note(context.deps / "log", "book_table")
    async with asyncio.timeout(3_600):
        return await tiflow.signal("approval")


@tiflow.workflow
async def assistant(question: str, directory: Path) -> str:
    result = await agent.run(question, deps=directory)
    return result.output
