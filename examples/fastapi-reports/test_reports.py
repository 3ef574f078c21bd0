import asyncio
import socket

import pytest
from fastapi import HTTPException
from reports import web

pytestmark = pytest.mark.usefixtures("tiflow_caller")  # the tasks run here, and the test has a web server's role


def test_a_report_tells_which_servers_are_unreachable():
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        up, down = listening.getsockname(), closed.getsockname()
        started = asyncio.run(web.start_report(web.Wanted(servers=[up, down])))
    report = asyncio.run(web.show_report(started["id"]))["report"]
    assert list(report.connect_ms) == [f"127.0.0.1:{up[1]}"]
    assert report.unreachable == [f"127.0.0.1:{down[1]}"]


def test_an_unknown_report_is_not_found():
    with pytest.raises(HTTPException, match="404"):
        asyncio.run(web.show_report("nothing"))
