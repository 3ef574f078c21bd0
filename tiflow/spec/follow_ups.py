"""Follow-ups: the jobs that `on_failure` and `on_success` start, and the event that these jobs receive."""

import json
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlsplit

from msgspec import Struct
from msgspec.structs import asdict, replace

from tiflow.errors import InvalidArgument
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import URL_CHARS_MAX, WEBHOOK, Command, FollowUpEvent, JobSpec, TaskSpec
from tiflow.spec.names import bare

DEPTH_MAX = 3  #: maximum length of a chain of follow-ups
TOO_DEEP = f"at most {DEPTH_MAX} jobs can follow each other; use a workflow instead"
SECRET = "secret:"  #: prefix of a URL that is the value of a secret
URL_VARIABLE, EVENT_VARIABLE = "WEBHOOK_URL", "TIFLOW_EVENT"
_COMMAND = {"retries": 9}
_URL = {"retries": 299, "timeout": "20s"}  #: retries for about a day


def follow_ups(spec: JobSpec) -> Iterator[tuple[str, JobSpec]]:
    """Yield the direct follow-ups of a job, with the names of their fields."""
    if spec.on_failure is not None:
        yield "on_failure", spec.on_failure
    if spec.on_success is not None:
        yield "on_success", spec.on_success


def all_specs(spec: JobSpec) -> Iterator[JobSpec]:
    """Yield a job and, recursively, all of its follow-ups."""
    yield spec
    for _, follow_up in follow_ups(spec):
        yield from all_specs(follow_up)


def all_task_specs(spec: JobSpec) -> tuple[TaskSpec, ...]:
    """Return the task specs of `all_specs`."""
    return tuple(one.task for one in all_specs(spec))


def changed(spec: JobSpec, change: Callable[[JobSpec], JobSpec], depth: int = 0) -> JobSpec:
    """Apply a function to a job and all of its follow-ups. Raises InvalidField if they are nested too deeply."""
    inner = {}
    for key, follow_up in follow_ups(spec):
        check_nesting(key, follow_up, depth + 1)
        inner[key] = changed(follow_up, change, depth + 1)
    return change(replace(spec, **inner) if inner else spec)


def check_nesting(key: str, follow_up: object, depth: int) -> None:
    if not isinstance(follow_up, JobSpec):
        raise InvalidField(key, "must be a job; for a URL or a command, pass it as an option of `Client.start`")
    if depth > DEPTH_MAX:
        raise InvalidField(key, TOO_DEEP)


# ---- URLs and commands as follow-ups


def is_job_file(value: Any) -> bool:
    """Whether the value of `on-failure` is the name of a job file."""
    return isinstance(value, str) and value.endswith(".toml") and ":/" not in value and value.isprintable()


def as_job_file(value: Any, key: str) -> dict[str, Any]:
    """Return the content of a job file for a URL, a command, or a table. Errors do not show the URL.

    Raises:
        InvalidArgument: The URL is invalid, or the table has keys that conflict with it.
    """
    if not isinstance(value, str | dict):
        if value and is_url(value[0]):
            raise InvalidArgument(f"{key}: a list is a command; write the URL alone, without brackets")
        return _COMMAND | {"argv": value}
    table = {"url": value} if isinstance(value, str) else dict(value)
    if "url" not in table:
        return _COMMAND | table
    url = table.pop("url")
    for other in ("argv", "function", "items", "items-glob", "items-file", "items-table", "count", "secrets"):
        if other in table:
            raise InvalidArgument(f"{key}.{other}: has no effect with url; remove one of them")
    if isinstance(url, str) and url.startswith(SECRET):
        return _URL | table | {"function": WEBHOOK, "path": [], "secrets": {URL_VARIABLE: url.removeprefix(SECRET)}}
    if not is_url(url):
        raise InvalidArgument(
            f"{key}: must be an http or https URL of at most {URL_CHARS_MAX} ASCII characters without spaces, "
            f'"{SECRET}PROJECT/NAME" for a secret that has one, a command such as ["./alarm.sh"], or a job file '
            'such as "repair.toml"'
        )
    return _URL | table | {"function": WEBHOOK, "path": [], "items": [url]}  # viewers do not see items


def kind_of(follow_up: JobSpec | None) -> str:
    """Describe a follow-up in one word, without revealing secrets."""
    if follow_up is None:
        return ""
    work = follow_up.task.work
    if getattr(work, "function", "") == WEBHOOK:
        return "URL"
    if isinstance(work, Command):
        return "command"
    return "job"


def is_url(url: Any) -> bool:
    """Whether this is a valid URL for a webhook."""
    if not isinstance(url, str) or len(url) > URL_CHARS_MAX or not all("!" <= char <= "~" for char in url):
        return False
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


# ---- events


class EncodedEvent(Struct, frozen=True):
    """The item of a Python function that runs as a follow-up. `tiflow.replay.events` loads it."""

    fields: dict[str, Any]  #: the values that need no loading
    arguments: bytes | None = None  #: the encoded `Arguments` of the job; None if they are not available
    is_workflow: bool = False  #: whether these are the arguments of a workflow
    exception: bytes = b""  #: the encoded `Result` with the exception of the job, if it has raised one


def event_variables(cause: FollowUpEvent, job_key: str, project: str) -> dict[str, str]:
    """Return the environment variables of the tasks of the follow-up with this key."""
    event = event_fields(cause, job_key, project)
    return {EVENT_VARIABLE: json.dumps(event), f"{EVENT_VARIABLE}_TEXT": event["text"]}


def event_fields(cause: FollowUpEvent, job_key: str, project: str) -> dict[str, Any]:
    """Return the JSON values that the follow-up with this key receives."""
    what = {"succeeded": "has finished", "failed": "has failed"}.get(cause.state)
    text = f"Job {cause.job_id} {what}" if what else f"Schedule {cause.schedule} could not start its job"
    if cause.error:
        text += f": {cause.error}"
    text = text.replace("\0", "")
    fields = {name: None if value == 0 else value for name, value in asdict(cause).items()}
    fields |= {"job_id": bare(cause.job_id), "schedule": bare(cause.schedule)}
    return {"delivery_id": job_key, "text": text, "project": project, **fields}
