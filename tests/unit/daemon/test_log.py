import errno
import logging
import threading
from collections.abc import Iterator
from io import StringIO
from pathlib import Path

import pytest
import structlog

from tiflow.daemon import log
from tiflow.daemon.log.limits import Throttle
from tiflow.daemon.log.queued import QueuedStream
from tiflow.daemon.log.sinks import RotatingFile
from tiflow.errors import FailedPrecondition


@pytest.fixture
def file() -> Iterator[StringIO]:
    handlers, level = logging.getLogger().handlers, logging.getLogger().level
    yield StringIO()
    logging.getLogger().handlers, logging.getLogger().level = handlers, level
    structlog.reset_defaults()


def test_a_line_has_a_time_a_level_an_event_and_fields(file: StringIO):
    log.configure("info", file)

    structlog.get_logger().debug("not_shown")
    structlog.get_logger().info("leader_elected", term=3, name="m 1", single=True, rest=None)

    (line,) = file.getvalue().splitlines()
    at, rest = line.split(" ", 1)
    assert at.endswith("Z")
    assert rest == 'info    leader_elected term=3 name="m 1" single=true rest='


def test_warnings_of_libraries_are_logged(file: StringIO):
    log.configure("debug", file)

    logging.getLogger("pysyncobj").warning("unexpected: %s", 3)
    logging.getLogger("pysyncobj").info("chatter")

    (line,) = file.getvalue().splitlines()
    assert line.endswith("warning unexpected: 3 logger=pysyncobj")


def test_an_exception_keeps_its_traceback(file: StringIO):
    log.configure("info", file)

    try:
        raise KeyError("x")
    except KeyError:
        structlog.get_logger().exception("failed", job="a")

    assert "error   failed job=a\nTraceback" in file.getvalue()


def test_a_log_file_that_cannot_be_written_is_an_error():
    with pytest.raises(FailedPrecondition, match=r"^log\.file = /dev/null/x: cannot be written"):
        RotatingFile("/dev/null/x", 0, 1)


def test_text_from_others_can_neither_control_a_terminal_nor_imitate_a_line(file: StringIO):
    log.configure("info", file)
    text = "\x1b[2J\x9b\r\u202e\nforged"

    structlog.get_logger().error(text, name=text, long="x" * 100_000, exc_info=ValueError(text))

    lines = file.getvalue().split("\n")
    assert all(line.isprintable() and not line.startswith("forged") and len(line) < 9_000 for line in lines)


def test_a_throttled_event_is_logged_again_after_a_minute():
    throttle = Throttle(iter([0.0, 59.0, 59.0, 60.0]).__next__)

    assert throttle(None, "", {"throttle": "a"}) == {}
    with pytest.raises(structlog.DropEvent):
        throttle(None, "", {"throttle": "a"})
    assert throttle(None, "", {"throttle": "b"}) == {}
    assert throttle(None, "", {"throttle": "a"}) == {"suppressed": 1}


def test_lines_that_do_not_fit_into_the_queue_are_counted():
    written, readable = [], threading.Event()

    def sink(data: bytes) -> int:
        readable.wait()
        written.extend(data.decode().split())
        return len(data)

    stream = QueuedStream(sink, "dropped={}".format)
    for number in range(1_100):
        stream.write(f"{number:<1023}\n")
    readable.set()
    stream.drain(60)

    assert [int(word) for word in written if word.isdigit()] == list(range(1_024))
    assert sum(int(word.removeprefix("dropped=")) for word in written if "=" in word) == stream.dropped == 76


def test_the_log_continues_on_a_new_line_when_the_disk_has_space_again():
    disk, capacity = bytearray(), 6

    def sink(data: bytes) -> int:
        if not (data := data[: capacity - len(disk)]):
            raise OSError(errno.ENOSPC, "full")
        disk.extend(data)
        return len(data)

    stream = QueuedStream(sink, "dropped={}".format)
    stream.write("one\ntwo\nthree\n")
    stream.drain(60)
    capacity = 100
    stream.write("four\n")
    stream.drain(60)

    assert disk == b"one\ntw\ndropped=2\nfour\n"


def test_a_log_file_is_rotated_and_created_again_if_it_is_deleted(tmp_path: Path):
    sink = RotatingFile(str(tmp_path / "log"), bytes_max=2, backups=2)
    for letter in "abcdefg":
        sink.write(letter.encode())
    (tmp_path / "log").unlink()
    sink.write(b"h")

    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"log": "h", "log.1": "ef", "log.2": "cd"}
