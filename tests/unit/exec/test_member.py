"""The process of a job master or worker."""

import asyncio
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import msgpack

from tiflow.exec.data.results import ResultWriter
from tiflow.exec.worker import member_protocol
from tiflow.exec.worker.member import _Process
from tiflow.framework.port import STATUS_BYTES_MAX, About, Envelope, WorkerRow


async def test_a_message_that_arrives_before_the_member_has_started_waits():
    """If it were refused, the sender would retry it with a growing backoff."""
    received: list[Envelope] = []

    async def on_envelope(envelope: Envelope) -> None:
        received.append(envelope)

    process: Any = _Process()
    process._agent = None
    envelope = Envelope("", 1, "w", 1, ())
    asking = asyncio.create_task(process._answer(member_protocol.Deliver(envelope)))
    await asyncio.sleep(0)
    assert not asking.done()

    process._connect(SimpleNamespace(on_envelope=on_envelope))

    await asking
    assert received == [envelope]


async def test_a_job_master_starts_with_the_rows_of_all_its_workers():
    """The rows may need more than one frame."""
    rows = tuple(
        WorkerRow(f"w/{number}", "worker", "running", 1, status=b"x" * STATUS_BYTES_MAX) for number in range(1_500)
    )
    about = About("j", 1, "t", "", "", 2, b"")
    begin = member_protocol.Begin(about, "master", 0, "", ResultWriter("/d", 1))

    process: Any = _Process()
    for note in (*member_protocol.in_frames(rows), begin):
        assert not process._begun.done()
        assert len(msgpack.encode(note)) < member_protocol.FRAME_BYTES_MAX
        process._handle_note(note)

    assert await process._begun == begin
    assert tuple(process._first_rows) == rows


QUIET = """
import sys, logging
from tiflow.exec.worker import member, member_log
member_log.prepare()
log = member_log.MemberLog(job="j", task="w", attempt=2)
log.debug("call_retried", reason="unavailable")
assert not {"structlog", "importlib.metadata", "ctypes", "grpc", "google.protobuf"} & set(sys.modules)
"""


@pytest.mark.tier(2)
@pytest.mark.parametrize(
    ("what", "lines"),
    [
        ("", []),
        ("log.info('a', n=1); log.bind(b=2).info('c')", ["info    a n=1 job=j task=w attempt=2", "info    c b=2"]),
        ("logging.getLogger('x').info('no'); [logging.getLogger('x').error('e') for _ in '12']", ["error   e"] * 2),
        ("import structlog; member_log.configure_if_used(); structlog.get_logger().info('own')", ["info    own"]),
        (
            "import structlog; structlog.configure(processors=[lambda _, __, e: e['event'] + '!']);"
            "member_log.configure_if_used(); structlog.get_logger().info('theirs')",
            ["theirs!"],
        ),
        (
            "logging.basicConfig(force=True, format='%(message)s'); log.info('a'); logging.error('once')",
            ["info    a", "once"],
        ),
    ],
)
def test_a_member_loads_logging_libraries_only_when_it_logs(what: str, lines: list[str]):
    out = subprocess.run([sys.executable, "-c", QUIET + what], capture_output=True, text=True, check=True, timeout=60)
    found = (out.stdout + out.stderr).splitlines()
    assert len(found) == len(lines), found
    for line, expected in zip(found, lines, strict=True):
        assert all(word in line.split() for word in expected.split()), line
