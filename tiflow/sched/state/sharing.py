"""Lets decoded calls share the objects of equal values, which saves over 100 bytes for each waiting call."""

from functools import lru_cache

from msgspec.structs import force_setattr

from tiflow.sched.state.table import Change

# Each cache returns the first object that it has seen of a value. `sys.intern` would never free it in Python 3.12.
_shared_text = lru_cache(maxsize=4_096)(str)
_shared_number = lru_cache(maxsize=1_024)(int)


def share_values(changes: list[Change]) -> None:
    """Replace values in newly decoded calls with equal objects that other calls already use."""
    for _, old, call in changes:
        if call is None:
            continue
        if old is None:
            request = call.request
            force_setattr(request, "function", _shared_text(request.function))
            force_setattr(request, "project", _shared_text(request.project))
            force_setattr(request, "by", _shared_text(request.by))
            force_setattr(request, "delay_ms", _shared_number(request.delay_ms))
            force_setattr(call, "submitted_at_ms", _shared_number(call.submitted_at_ms))
        for attempt in call.attempts:
            force_setattr(attempt, "executor", _shared_text(attempt.executor))
            force_setattr(attempt, "incarnation", _shared_number(attempt.incarnation))
            force_setattr(attempt, "version", _shared_text(attempt.version))
            force_setattr(attempt, "message", _shared_text(attempt.message))
