"""A web app whose requests submit a task and start a workflow. It connects when it is imported."""

import asyncio

import tiflow

client = tiflow.connect()
client.jobs()  # so that the parent has an open connection


@tiflow.workflow
def greet():
    return "hello"


def answer() -> bytes:
    return f"{greet.start().result()} {tiflow.task(abs).submit(-1).result()}".encode()


def wsgi(environ, respond):
    respond("200 OK", [])
    return [answer()]


async def asgi(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": await asyncio.to_thread(answer)})
