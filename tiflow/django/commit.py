"""`start_on_commit`, which starts a call once a database transaction has committed."""

import os
import pickle
import uuid
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import transaction

from tiflow.errors import InvalidArgument
from tiflow.python.pickling import culprits, pickler
from tiflow.python.runner import Function
from tiflow.python.signatures import check_arguments
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.failures import describe


def require_app(task_name: str) -> None:
    """Raise ImproperlyConfigured unless calls go to a deployed app. Only its workers have Django's settings."""
    from tiflow.client import connect  # most worker processes never need the client

    if connect.substitute is None and not os.environ.get(APP_VARIABLE):
        raise ImproperlyConfigured(
            f"{task_name} cannot be started, because {APP_VARIABLE} is not set; run `tiflow deploy`, and set "
            f"{APP_VARIABLE} to the `app` in pyproject.toml. In tests, use tiflow.testing.eager"
        )


def start_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> str:
    """Start a call when the current transaction of the default database commits, or now if there is none.

    Nothing starts if the transaction is rolled back. The arguments are checked and copied now, so that a mistake
    still rolls the transaction back. Cluster errors are raised after the commit, and a process that dies just after
    the commit starts nothing. If the call must never be lost, store the returned id in the same transaction.

    Args:
        task: A tiflow task or workflow, or a Django task whose backend is `Backend`.

    Returns:
        The id that the job will have. With the option `unique`, the call may join a job with another id instead.

    Raises:
        ImproperlyConfigured: TIFLOW_APP is not set, and the task has no `setup` option.
        InvalidArgument: The arguments do not match the function's signature, or cannot be pickled.
        TypeError: `task` is not a task, or an argument of a Django task is not a JSON value.
    """
    id = uuid.uuid4().hex
    if hasattr(type(task), "tiflow_task"):
        transaction.on_commit(task.get_backend().prepare(task, args, kwargs, id))
        return id
    if not isinstance(task, Function):
        raise TypeError(
            f"start_on_commit needs a task, or a Django task with tiflow's backend, got {task!r:.80}; write "
            "start_on_commit(send_invoice, order.id)"
        )
    if not task.explicit_options.get("setup"):
        require_app(task.__name__)
    check_arguments(task, args, kwargs)
    try:
        args, kwargs = pickle.loads(pickler.dumps((args, kwargs)))
    except Exception as error:  # a user's __reduce__ may raise anything
        raise InvalidArgument(f"{culprits.describe_arguments(task, args, kwargs)}: {describe(error)}") from error
    id = str(task.explicit_options.get("id", id))
    with_id = task.options(id=id)  # type: ignore[attr-defined]
    transaction.on_commit(lambda: with_id.start(*args, **kwargs))
    return id
