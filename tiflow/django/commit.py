"""`start_on_commit`, which starts a call once a database transaction has committed."""

import itertools
import logging
import os
import pickle
import uuid
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from tiflow.base.annotations import signature_of
from tiflow.errors import InvalidArgument
from tiflow.outbox.writing import is_eager
from tiflow.python.identity import with_filled_key
from tiflow.python.pickling import culprits, pickler
from tiflow.python.runner import Arguments, Function
from tiflow.python.signatures import check_arguments
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.failures import describe

if TYPE_CHECKING:
    from tiflow.django.outbox.databases import DjangoOutbox

#: For each database connection, the starts that wait for a commit, in order. Only Django's list of hooks keeps a
#: start alive, so a start disappears from here when its transaction or its savepoint is rolled back.
_waiting: "WeakKeyDictionary[Any, WeakValueDictionary[int, _Start]]" = WeakKeyDictionary()
_numbers = itertools.count()

log = logging.getLogger(__name__)


class PreparedCall(NamedTuple):
    """A checked call of a tiflow task or a Django task."""

    id: str  #: random; it becomes the id of the job unless the task has the option `id`
    task: Any  #: a tiflow task or workflow, with the caller's options
    arguments: Arguments
    announce: Callable[[], object] = lambda: None  #: sends Django's signal `task_enqueued`
    queue_options: tuple[str, ...] = ()  #: the names of the options that come from the backend's `queues`

    @property
    def job_id(self) -> str:
        return str(self.task._explicit_options.get("id", self.id))

    def start(self) -> None:
        """Start the job now, without the outbox."""
        args, kwargs = self.arguments
        start = partial(self.task.options(id=self.job_id).start, *args, **kwargs)
        if is_eager():  # `start` runs the task, whose signals must follow
            self.announce()
            start()
        else:
            start()
            self.announce()


def installed_outbox() -> "DjangoOutbox | None":
    if not apps.is_installed("tiflow.django.outbox"):
        return None
    from tiflow.django.outbox.databases import outbox  # its model can be imported only if it is installed

    return outbox


def require_app(task_name: str) -> None:
    """Raise ImproperlyConfigured unless calls go to a deployed app. Only its workers have Django's settings."""
    if not is_eager() and not os.environ.get(APP_VARIABLE):
        raise ImproperlyConfigured(
            f"{task_name} cannot be started, because {APP_VARIABLE} is not set; run `tiflow deploy`, and set "
            f"{APP_VARIABLE} to the `app` in pyproject.toml. In tests, use tiflow.testing.eager"
        )


def start_on_commit(task: Any, /, *args: Any, using: str | None = None, **kwargs: Any) -> str:
    """Start a call when the open database transaction commits, or now if there is none.

    Nothing starts if the transaction is rolled back. The arguments are checked and copied now, so that a mistake
    still rolls the transaction back.

    With ``"tiflow.django.outbox"`` in INSTALLED_APPS, the call is written in the transaction, so it survives crashes
    and outages. Its job starts in the background.

    Without the outbox, cluster errors are raised after the commit, once all other calls of the transaction have been
    started. A process that dies just after the commit starts nothing.

    Args:
        task: A tiflow task or workflow, or a Django task whose backend is `Backend`.
        using: The alias of the database to wait for. It is needed only if several databases have an open
            transaction. If the task has a parameter with this name, pass that argument by position.

    Returns:
        The id that the job will have. Without the outbox, a call with `unique` may join another job instead.

    Raises:
        ImproperlyConfigured: TIFLOW_APP is not set, and the task has no `setup` option.
        InvalidArgument: The arguments do not match the function's signature, cannot be pickled, or exceed the
            outbox's 1 MiB. The outbox cannot hold the call, for example because it has `unique`. Or several
            databases have an open transaction, and `using` is not set.
        TypeError: `task` is not a task, or an argument of a Django task is not a JSON value.
    """
    call: PreparedCall
    if hasattr(type(task), "tiflow_task"):
        call, _ = task.get_backend().prepare(task, args, kwargs)
    else:
        call = _prepare(task, args, kwargs)
    start_with_transaction(call, using)
    return call.job_id


def start_with_transaction(call: PreparedCall, using: str | None) -> None:
    """Write a call to the outbox if it is installed, or else start it after the commit."""
    if using is None:
        connection = _connection_to_wait_for()
    else:
        _check_using(call.task, call.arguments[0])
        connection = connections[using]

    outbox = installed_outbox()
    if outbox is not None:
        obstacle = outbox.find_obstacle(connection, call.task, call.queue_options)
        if obstacle:
            raise InvalidArgument(obstacle)
        outbox.write(connection, call.id, call.task, call.arguments, call.announce)
    elif connection is None:
        call.start()
    else:
        connection.on_commit(_Start(connection, f"{call.task.__name__} (job {call.job_id})", call.start))


def _prepare(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> PreparedCall:
    """Check a call of a tiflow task and copy its arguments."""
    if not isinstance(task, Function):
        raise TypeError(
            f"start_on_commit needs a task, or a Django task with tiflow's backend, got {task!r:.80}; write "
            "start_on_commit(send_invoice, order.id)"
        )
    if not task._explicit_options.get("setup"):
        require_app(task.__name__)
    check_arguments(task, args, kwargs)
    if "{" in task._explicit_options.get("unique", ""):
        with_filled_key(task, args, kwargs)  # an argument that cannot be part of the key must fail before the commit
    try:
        arguments = pickle.loads(pickler.dumps((args, kwargs)))
    except Exception as error:  # a user's __reduce__ may raise anything
        raise InvalidArgument(f"{culprits.describe_arguments(task, args, kwargs)}: {describe(error)}") from error
    return PreparedCall(uuid.uuid4().hex, task, arguments)


def _check_using(function: Function, args: Sequence[Any]) -> None:
    """Raise InvalidArgument if the caller may have meant `using` as an argument of the task."""
    signature = signature_of(function)
    if "using" in signature.parameters and "using" not in signature.bind_partial(*args).arguments:
        raise InvalidArgument(
            f"using: names the database to wait for, and is not passed to {function.__name__}; pass the task's own "
            "argument `using` by position"
        )


def _connection_to_wait_for() -> Any:
    """Return the connection that has an open transaction, or None. Raises InvalidArgument if there are several."""
    opened = [one for one in connections.all(initialized_only=True) if _has_transaction(one)]
    own = [one for one in opened if not _has_only_transaction_of_test(one)]
    if len(own) > 1:
        aliases = " and ".join(repr(one.alias) for one in own)
        raise InvalidArgument(
            f"using: is missing, and the databases {aliases} each have an open transaction; name the one to wait "
            f"for, as in start_on_commit(task, ..., using={own[0].alias!r})"
        )
    if own:
        return own[0]
    if not opened:
        return None
    return min(opened, key=lambda one: one.alias != DEFAULT_DB_ALIAS)


def _has_transaction(connection: Any) -> bool:
    return bool(connection.in_atomic_block or (connection.connection is not None and not connection.get_autocommit()))


def _has_only_transaction_of_test(connection: Any) -> bool:
    """A `TestCase` opens a transaction in each of its databases, which the same code does not have in production."""
    blocks = connection.atomic_blocks
    return bool(blocks) and all(getattr(block, "_from_testcase", False) for block in blocks)


class _Start:
    """A commit hook. Django drops all later hooks if one raises, so only the last start of a transaction raises."""

    def __init__(self, connection: Any, name: str, start: Callable[[], Any]) -> None:
        self._name, self._start = name, start
        self._errors: list[Exception] = []  #: of this start and of the earlier starts of its transaction
        self._number = next(_numbers)
        self._waiting = _waiting.setdefault(connection, WeakValueDictionary())
        self._waiting[self._number] = self

    def __call__(self) -> None:
        self._waiting.pop(self._number, None)
        try:
            self._start()
        except Exception as error:
            log.exception("the start of %s has failed after the commit", self._name)
            self._errors.append(error)
        if not self._errors:
            return
        for number, later in self._waiting.items():
            if number > self._number:
                later._errors = self._errors
                return
        raise self._errors[0]
