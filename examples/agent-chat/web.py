"""The web server of the chat. It needs only a token with the role caller, and does not import the agent."""

import json
import secrets
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, Header, HTTPException, Response
from fastapi.responses import FileResponse, RedirectResponse, StreamingResponse

import tiflow

app = FastAPI()
client = tiflow.connect(local=False)


@app.exception_handler(tiflow.errors.FailedPrecondition)
async def refuse_ended_chat(request, error):
    return Response(status_code=409)


async def find_chat(key: str) -> tiflow.Job:
    try:
        return await client.ajob(f"chat-{key}")  # the prefix keeps visitors away from other jobs
    except (tiflow.NotFound, tiflow.errors.InvalidArgument):
        raise HTTPException(404) from None


Chat = Annotated[tiflow.Job, Depends(find_chat)]


@app.get("/")
async def begin():
    key = secrets.token_hex(16)
    await client.function("support/chat").options(id=f"chat-{key}").astart()
    return RedirectResponse(f"/chats/{key}/")


@app.get("/chats/{key}/")
async def page(chat: Chat):
    return FileResponse(Path(__file__).with_name("page.html"))


@app.post("/chats/{key}/messages")
async def say(chat: Chat, text: Annotated[str, Body(max_length=4_000)]):
    await chat.asignal("message", text)


@app.post("/chats/{key}/approvals/{action}")
async def decide(chat: Chat, action: str, approved: Annotated[bool, Body()]):
    await chat.asignal(f"approval:{action}", approved, key=action)  # with a key, only the first decision is stored


@app.get("/chats/{key}/events")
async def events(chat: Chat, last_event_id: Annotated[int | None, Header(ge=0)] = None):
    """Send server-sent events. After a broken connection, the browser continues behind the last one."""
    start = None if last_event_id is None else last_event_id + 1

    async def lines():
        async for one in chat.follow("chat", start=start, details=True):
            event = {"value": one.value, "step": one.task, "restarts": one.restarts}
            yield f"id: {one.position}\ndata: {json.dumps(event)}\n\n"
        yield "event: end\ndata: ended\n\n"  # the chat has timed out, failed or been canceled

    return StreamingResponse(lines(), media_type="text/event-stream")
