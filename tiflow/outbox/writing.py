"""Turns a call into a row. This needs no cluster, and raises mistakes while they still roll the transaction back."""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from msgspec import msgpack

from tiflow.base.text import show
from tiflow.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from tiflow.outbox.rows import Keys, Row, StoredCall, signed
from tiflow.python import middleware, runner
from tiflow.python.encoding import JSON
from tiflow.python.pickling import culprits, pickler
from tiflow.python.runner import Function, options_for
from tiflow.python.signatures import check_arguments, parameters_of
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.deployed.call_options import check_caller_options, check_data_options
from tiflow.spec.deployed.json_arguments import convert_arguments, parse_arguments
from tiflow.spec.failures import describe
from tiflow.spec.model import DAY_MS, JobSpec
from tiflow.spec.options import START, parsed, plain
from tiflow.spec.rules import check_id
from tiflow.spec.validate import check_job_fields

OPTIONS = ("id", "delay", "expires", "priority", "labels", "headers")
ARGUMENTS_BYTES_MAX = 1 << 20  #: a page of rows must fit into the memory of a web server
KEEP_MS_MIN = DAY_MS
ARCHIVE_KEEP_MS = 7 * DAY_MS  #: the default of the masters' setting `archive.keep`

#: In eager mode, the task of each undelivered row, by the id of the row. A test's task may not be importable.
eager_tasks: dict[str, Function] = {}


def is_eager() -> bool:
    from tiflow.client import connect

    return connect.substitute is not None


def is_celery_eager(app: Any) -> bool:
    """Return whether a test runs the tasks of a Celery application, or sends them, in the thread that commits."""
    return bool(app.conf.task_always_eager) or is_eager()


def has_tiflow_broker(app: Any) -> bool:
    return str(app.conf.broker_write_url).startswith("tiflow://")


def now_ms() -> int:
    return int(runner.wall_time() * 1_000)


def option_of(task: Function, name: str) -> Any:
    """Return an option of a task in the units of the job model, or None."""
    value = options_for(task, START).get(name)
    if value is None:
        return None
    return parsed({name: plain(value)}, name)


def default_keep_ms() -> int:
    """Return how long a job without its own `keep` is kept. Only the app's own processes know its defaults."""
    defaults = runner.app_defaults()
    if "keep" in defaults:
        return min(int(parsed(defaults, "keep")), ARCHIVE_KEEP_MS)  # a task can opt out of the defaults
    return ARCHIVE_KEEP_MS


def find_obstacle(task: Function, queue_options: Collection[str] = ()) -> str:
    """Return why the outbox cannot start a task, or "" if it can. A Django queue may set options beyond OPTIONS."""
    from tiflow.client.starting.by_name import own_options

    name = task.__name__
    if task.is_command:
        return f"{name} is a command, and the outbox starts only deployed functions; run the command in a task"
    unique = task._explicit_options.get("unique")
    if unique:
        return (
            f"unique = {show(unique)}: the outbox prevents duplicates of {name} by the job's id, and a call with "
            "this option may join a job with another id; remove it, and use a limit with a key to run one call "
            "at a time, or an `id` for a call that must run only once"
        )
    keep_ms = option_of(task, "keep")
    if keep_ms is not None and keep_ms < KEEP_MS_MIN:
        return (
            f"keep = {keep_ms / 1_000:g}s: the outbox prevents duplicates of {name} only while the job is kept; "
            'set at least "1d"'
        )
    for option in own_options(task):
        if option not in OPTIONS and option not in queue_options:
            return f"{option}: a call in the outbox has only {', '.join(OPTIONS)}; set it in the decorator of {name}"
    return ""


def new_row(
    id: str, task: Function, args: Sequence[Any], kwargs: Mapping[str, Any], keys: Keys, *, data_only: bool = False
) -> Row:
    """Check a call, show it to middleware, and return its row. Raises TiflowError.

    The task must have passed `find_obstacle`.
    """
    from tiflow.client.starting.by_name import deployed_name, own_options

    runner.refuse_in_workflow()
    task._check_outermost()
    name, target = deployed_name(_app_of(task), task)
    check_arguments(task, args, kwargs)

    arguments = tuple(args), dict(kwargs)
    options = dict(own_options(task))
    job_id = options.pop("id", None) or id
    check_id("id", job_id)
    options |= middleware.added_options(name.rpartition("/")[2], "start", options | {"id": job_id}, arguments)
    options = check_caller_options(options)
    check_job_fields(JobSpec(job_id, labels=options.get("labels") or {}))

    written_at_ms = now_ms()
    delay_ms, start_at_ms = option_of(task, "delay") or (0, 0)
    if delay_ms:
        start_at_ms = written_at_ms + delay_ms
    if data_only:
        with naming_the_way_out():
            check_data_options(options)
            encoded = _as_data(task, arguments)
    else:
        encoded = _pickled(task, arguments)
    call = StoredCall(target, encoded, options, start_at_ms, option_of(task, "keep"), data_only)
    if is_eager():
        eager_tasks[id] = task
    return signed(Row(id, job_id, name, written_at_ms, call.encode()), keys)


def _app_of(task: Function) -> str:
    app = os.environ.get(APP_VARIABLE)
    if app:
        return app
    if is_eager():
        return "eager"
    raise FailedPrecondition(
        f"the outbox cannot start {task.__name__}, because {APP_VARIABLE} is not set; run `tiflow deploy`, and set "
        f"{APP_VARIABLE} to the `app` in pyproject.toml. In tests, use tiflow.testing.eager"
    )


@contextmanager
def naming_the_way_out() -> Iterator[None]:
    try:
        yield
    except (InvalidArgument, PermissionDenied) as error:
        raise type(error)(
            f"{error}. If everyone with the outbox's key may run code in the app, you can instead set "
            "data_only=False, or in Django install tiflow.django.outbox.apps.WithPickles"
        ) from None


def _as_data(task: Function, arguments: runner.Arguments) -> bytes:
    from tiflow.client.shipping import data

    item = data.arguments_item(*arguments)
    if item.code == JSON and not isinstance(task.function, str):  # the masters would refuse a class without a hint
        convert_arguments(parameters_of(task.function), *parse_arguments(data.text_of(item)))
    return msgpack.encode(item)


def _pickled(task: Function, arguments: runner.Arguments) -> bytes:
    try:
        with pickler.only_importable():
            data = pickler.dumps(arguments, _refuse_input)
    except InvalidArgument:
        raise
    except Exception as error:  # a user's __reduce__ may raise anything
        raise InvalidArgument(f"{culprits.describe_arguments(task, *arguments)}: {describe(error)}") from error
    check_size(task.__name__, data)
    return data


def check_size(name: str, data: bytes) -> None:
    if len(data) > ARGUMENTS_BYTES_MAX:
        raise InvalidArgument(
            f"the arguments of {name} have {len(data):,} bytes, and a row of the outbox holds at most "
            f"{ARGUMENTS_BYTES_MAX >> 20} MiB; store them in the same transaction, and pass their id"
        )


def _refuse_input(value: object) -> None:
    raise InvalidArgument(f"a {type(value).__name__} cannot be stored in the outbox; pass its value or its id")
