import asyncio
import signal
import socket

from starlette.applications import Starlette

from tiflow.web.server import WebServer


async def test_the_server_does_not_change_signal_handlers():
    before = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    server = WebServer(Starlette())
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        listener.setblocking(False)
        serving = asyncio.create_task(server.serve(sockets=[listener]))
        async with asyncio.timeout(10):
            while not server.started:  # noqa: ASYNC110  noqa: ASYNC110  uvicorn only has a flag
                await asyncio.sleep(0)

        during = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
        server.stop()
        await serving

    assert during == before
