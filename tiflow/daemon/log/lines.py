"""The format of log lines, and the configuration of structlog."""

import logging
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import TextIO

import structlog
from msgspec import json
from structlog.typing import Processor

from tiflow.daemon.log.limits import Throttle, truncate
from tiflow.errors import escape, redact

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
_add_time = structlog.processors.TimeStamper(fmt="iso", utc=True)


def configure(level: str, stream: TextIO, *, colors: bool = False) -> None:
    """Write this process's log to `stream`. Events are throttled and truncated.

    Warnings and errors that libraries such as pysyncobj and grpc log through the standard library are included.
    """
    processors: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        Throttle(),
        structlog.processors.add_log_level,
        _add_time,
        structlog.processors.format_exc_info,
        truncate,
    ]
    structlog.configure(
        processors=[*processors, _Lines(colors=colors)],
        wrapper_class=structlog.make_filtering_bound_logger(_LEVELS[level]),
        logger_factory=structlog.WriteLoggerFactory(stream),
        cache_logger_on_first_use=True,
    )
    # gRPC logs a traceback for each malformed message, so any client could fill the disk
    logging.getLogger("grpc._cython.cygrpc").setLevel(logging.CRITICAL)
    root = logging.getLogger()
    root.handlers = [_ToStructlog()]
    root.setLevel(max(logging.WARNING, _LEVELS[level]))


def dropped_notice(lines: int) -> str:
    """Return the line that reports dropped lines."""
    event = {"level": "warning", "event": "log_lines_dropped", "lines": lines}
    return _Lines(colors=False)(None, "", _add_time(None, "", event))


def record_lines(name: str, records: Iterable[object]) -> str:
    """Return a line for each record, which ends with a JSON object. No value can end the line, or imitate another
    field."""
    start = f"{datetime.now(UTC).isoformat(timespec='microseconds')[:23]}Z info    {name}"
    lines = []
    for record in records:
        text = json.encode(record).decode()
        if not text.isprintable():
            text = escape(text)
        lines.append(f"{start} {text}\n")
    return "".join(lines)


class _Lines:
    """Renders an event as a line: `2026-01-02T03:04:05.678Z info    leader_elected term=3 name=m1`."""

    def __init__(self, *, colors: bool) -> None:
        self._colors = colors
        self._fields = structlog.processors.LogfmtRenderer()

    def __call__(self, logger: object, method: str, event: structlog.typing.EventDict) -> str:
        at, level, name = event.pop("timestamp"), event.pop("level"), escape(str(event.pop("event")).strip())
        trace = escape(str(event.pop("exception", None) or ""), keep="\n\t")
        fields = self._fields(logger, method, {key: _plain(value) for key, value in event.items()})
        if self._colors:
            name = f"\x1b[1m{name}\x1b[0m"
            level = f"\x1b[{_COLORS.get(level, 0)}m{level:<7}\x1b[0m"
        line = f"{at[:23]}Z {level:<7} {name} {escape(fields)}".rstrip()
        return redact(f"{line}\n{trace}" if trace else line)


_COLORS = {"debug": 2, "info": 32, "warning": 33, "error": 31, "critical": 31}


class _ToStructlog(logging.Handler):
    """Forwards records of the standard library's logging to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        fields: dict[str, object] = {"logger": record.name}
        if record.exc_info:
            fields["exc_info"] = record.exc_info
        # uvicorn and asyncio log each invalid request
        fields["throttle"] = record.pathname, record.lineno, record.exc_info and record.exc_info[0]
        try:
            structlog.get_logger().log(min(record.levelno, logging.ERROR), record.getMessage(), **fields)
        except Exception:  # noqa: BLE001  like all handlers: an invalid record must not fail the code that logs it
            self.handleError(record)


def _plain(value: object) -> object:
    # the renderer would write True as a field name without a value
    return str(value).lower() if isinstance(value, bool) else value
