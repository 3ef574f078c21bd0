"""Logging in a member's process: `tiflow.daemon.log` with level info, imported for the first log line.

Importing structlog takes a third of the start time of the process, and most members log nothing.
"""

import functools
import logging
import sys
from typing import Any


class MemberLog:
    """A structlog logger with bound fields that is created on first use."""

    def __init__(self, **fields: object) -> None:
        self._fields = fields

    def debug(self, event: str, *_: object, **__: object) -> None:
        """Do nothing: the level is info. This avoids the import."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)  # for example for copy and pickle
        if "_log" not in self.__dict__:
            _configure()
            import structlog

            self._log = structlog.get_logger().bind(**self._fields)
        return getattr(self._log, name)


class _DeferredHandler(logging.Handler):
    """A handler for the standard library's logging that sets up the real handlers for the first record."""

    def emit(self, record: logging.LogRecord) -> None:
        for handler in _configure():
            handler.handle(record)


def prepare() -> None:
    """Set up deferred logging. Must be called before user code is imported."""
    root = logging.getLogger()
    root.handlers = [_DeferredHandler()]
    root.setLevel(logging.WARNING)


def configure_if_used() -> None:
    """Configure structlog now if user code has imported it, since it may log directly."""
    if "structlog" in sys.modules:
        _configure()


@functools.cache
def _configure() -> list[logging.Handler]:
    """Configure the log, but keep changes that user code has made to the configuration. Return our handlers."""
    import structlog

    from tiflow.daemon import log

    root = logging.getLogger()
    level, before = root.level, root.handlers
    user_config = structlog.get_config() if structlog.is_configured() else None
    log.configure("info", sys.stderr)  # no queue and no limits: this is the output of a task, which the agent reads
    ours = root.handlers
    handlers = []
    for old in before:
        if isinstance(old, _DeferredHandler):
            handlers += ours
        else:
            handlers.append(old)
    root.handlers = handlers
    root.setLevel(level)
    if user_config is not None:
        structlog.configure(**user_config)
    return ours
