"""Stores the templates of scripts and commands. `app_versions` stores the templates of apps."""

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.sched.actions import limits
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.state import sizes
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.state import State

_encode = msgpack.Encoder().encode


def put_template(state: State, template: Template, level: Level = Level.NEW) -> None:
    """Store the template of a script's function or of a command, whose name includes a digest of its content.

    A template is deleted some time after its last call. A client that then gets NotFound stores the template again.
    """
    known = state.index.current.get(template.name)
    if template.version or (known is not None and (known.version or known.project != template.project)):
        raise InvalidArgument(f"{template.name[:200]} is the name of a deployed function; change it with a deploy")
    limits.define(state, template.project, template.options.limits)
    if known is not None:
        return
    size_bytes = len(_encode(template))
    check_quota(state, template.project, level, sizes.CALL_BYTES + size_bytes)
    check_at_ms = state.clock.now_ms + state.bounds.unused_kept_ms
    state.templates.put(replace(template, is_current=True, size_bytes=size_bytes, check_at_ms=check_at_ms))


def delete_template_if_unused(state: State, key: tuple[str, str]) -> None:
    template = state.templates[key]
    if key in state.index.template_uses:
        state.templates.put(replace(template, check_at_ms=state.clock.now_ms + state.bounds.unused_kept_ms))
    else:
        retire(state, template)
        state.templates.delete(key)


def retire(state: State, template: Template) -> None:
    """Make a template no longer current. Its next version may run for a very different time."""
    state.templates.put(replace(template, is_current=False))
    if template.name in state.run_times:
        state.run_times.delete(template.name)
