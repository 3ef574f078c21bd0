"""Converts URLs and commands in `on_failure` and `on_success` to jobs, and builds the event that these receive."""

import json
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import asdict

from tiflow.errors import InvalidArgument
from tiflow.spec.model import URL_CHARS_MAX, WEBHOOK, Cause, Command, JobSpec
from tiflow.spec.names import bare

SECRET = "secret:"  #: prefix of a URL that is the value of a secret
URL_VARIABLE, EVENT_VARIABLE = "WEBHOOK_URL", "TIFLOW_EVENT"
_COMMAND = {"retries": 9}
_URL = {"retries": 299, "timeout": "20s"}  #: retries for about a day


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
    for other in ("argv", "function", "items", "items-glob", "items-file", "count", "secrets"):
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
    work = follow_up.groups[0].work if follow_up.groups else None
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


def event_variables(cause: Cause, job_key: str, project: str) -> dict[str, str]:
    """Return the environment variables of the tasks of the follow-up with this key."""
    what = {"succeeded": "has finished", "failed": "has failed"}.get(cause.state)
    text = f"Job {cause.job_id} {what}" if what else f"Schedule {cause.schedule} could not start its job"
    if cause.error:
        text += f": {cause.error}"
    text = text.replace("\0", "")
    fields = {name: None if value == 0 else value for name, value in asdict(cause).items()}
    fields |= {"job_id": bare(cause.job_id), "schedule": bare(cause.schedule)}
    event = {"delivery_id": job_key, "text": text, "project": project, **fields}
    return {EVENT_VARIABLE: json.dumps(event), f"{EVENT_VARIABLE}_TEXT": text}
