"""`eager`: a client that runs all calls in this process, and takes the place of every other client."""

import pickle
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent import futures as standard
from contextlib import contextmanager
from datetime import datetime, timedelta
from hashlib import blake2b
from typing import Any, Literal, Never, cast

from msgspec.structs import replace

from tiflow.base.clock import SystemClock
from tiflow.base.threads import resolve
from tiflow.client import connect
from tiflow.client.apps import settings
from tiflow.client.client import Client
from tiflow.client.cluster.large_results import StoredResult
from tiflow.client.cluster.services import Services
from tiflow.client.jobs.job import Job
from tiflow.client.shipping import checks
from tiflow.client.starting import determinism
from tiflow.client.starting.workflows import pickling_arguments
from tiflow.errors import FailedPrecondition, InvalidArgument, PermissionDenied, TaskFailed
from tiflow.python import calls, commands, middleware, runner, running, workflows
from tiflow.python.encoding import result_for_command
from tiflow.python.future import Future, JobFuture
from tiflow.python.identity import with_filled_key, with_identity
from tiflow.python.limits import KeyReader, with_own_limit
from tiflow.python.many import refuse_strings, start_each
from tiflow.python.pickling import culprits, pickler
from tiflow.python.pickling.exact_digests import exact_digest
from tiflow.python.pickling.input_jobs import Placeholder, load_result
from tiflow.python.raised import Raised
from tiflow.python.runner import Arguments, Function, callable_of, options_for
from tiflow.python.scheduled import check_has_times
from tiflow.python.signatures import check_arguments
from tiflow.python.specs import build_task_spec, current_directory
from tiflow.rpc.pending import Waiting
from tiflow.rpc.request_timeouts import Wait
from tiflow.sdk.batches import Batched
from tiflow.security.principal import CALLER, SUBMITTER
from tiflow.spec.data.items import items_encode, job_text
from tiflow.spec.failures import CannotRun, describe
from tiflow.spec.job_file import job_spec
from tiflow.spec.limit_option import parse_limits
from tiflow.spec.limits import LimitUse, cannot_be_submitted
from tiflow.spec.model import CURRENT_RULES, Command, JobSpec, Python
from tiflow.spec.options import FOLLOW_UPS, START, SUBMIT, WORKFLOW, check_options
from tiflow.spec.steps import GRACE
from tiflow.testing import eager_caller
from tiflow.testing.eager_calls import MemoryStore
from tiflow.testing.eager_executor import EagerWork, command_function
from tiflow.testing.eager_masters import NEEDS_CLUSTER, EagerMasters, refuse_connection

#: options that are validated but otherwise ignored, because they need files or machines, or start other jobs
_NOT_APPLIED = ("packages", "working_dir", "inputs", "limit", "concurrency", *FOLLOW_UPS)


@contextmanager
def eager(
    *, now: datetime | None = None, role: Literal["submitter", "caller"] = "submitter"
) -> Iterator["EagerClient"]:
    """Run tasks and workflows in this process during the block, in all threads, without a cluster.

    `start`, `submit` and `map` run their calls before they return, and `tiflow.connect` returns the client of the
    block. Arguments, results and exceptions are copied as on a cluster, and retries do not wait. Timeouts of tasks,
    limits, resources, `secrets` and `setup` have no effect. Commands run in child processes, and `env` applies only
    to them. `on_failure` and `on_success` apply if they are tasks or workflows, except to the jobs that a
    workflow starts. If the current directory belongs to an app, the `defaults` of that app apply.

    Delays, sleeps, `deadline`, `expires` and the timeouts of waits follow a simulated clock. It begins at `now`,
    which needs a time zone, and moves only when the test waits for a job or calls `EagerClient.skip_time`.
    Without `now`, the clock also follows freezegun and time-machine.

    Async calls run in the event loop of the test if the test awaits them, and otherwise in one loop of the block.

    With ``role="caller"``, the test acts like a web server whose token has that role. Its arguments and signals
    travel as data, and the values, options and methods that the role cannot use raise an error. Tasks are not
    restricted.

    Example::

        with tiflow.testing.eager():
            assert send_invoice.start("ada", 7).result() == "sent"

    Raises:
        AssertionError: A call failed, and the test never checked its job or future. This is raised at the end of the
            block, with the call's exception as its cause.
    """
    if now is not None and now.tzinfo is None:
        raise InvalidArgument(f"now = {now}: has no time zone; add one")
    if role not in (SUBMITTER, CALLER):
        raise InvalidArgument(f"role = {role}: is not supported in eager mode; use {SUBMITTER} or {CALLER}")
    directory = current_directory()
    defaults = {}
    if directory and settings.find_root(directory) is not None:
        defaults = settings.read_settings(directory).defaults
    client = EagerClient(now, role)
    outer_defaults, runner.eager_defaults = runner.eager_defaults, defaults
    outer, connect.substitute = connect.substitute, client
    outer_hooks = runner.eager_to_thread, runner.wall_time, runner.replacements
    runner.eager_to_thread, runner.replacements = client._eager.executor.loops.to_thread, {}
    runner.wall_time = lambda: client._eager.scheduler.now_ms / 1_000
    try:
        yield client
    except BaseException as error:
        for name, failure in client._runner.unread():
            error.add_note(f"tiflow: before this, {name} failed: {describe(failure)}")
        raise
    finally:
        connect.substitute, runner.eager_defaults = outer, outer_defaults
        runner.eager_to_thread, runner.wall_time, runner.replacements = outer_hooks
        client._eager.executor.loops.close()
    unread = client._runner.unread()
    if unread:
        listed = "; ".join(f"{name}: {describe(failure)}" for name, failure in unread[:10])
        raise AssertionError(f"task exceptions were never retrieved ({len(unread)}): {listed}") from unread[0][1]


class EagerClient(Client):
    """The client of an `eager` block. `job` and `jobs` find the jobs that were started in the block.

    Its jobs can be read, awaited, canceled and signaled, also with `signal_jobs`. Other requests raise
    FailedPrecondition.
    """

    def __init__(self, now: datetime | None = None, role: str = "submitter") -> None:
        # This deliberately skips the settings and channels of a real connection.
        self._eager = EagerMasters(now, role)
        self._runner = _Runner(self)
        self.services = _EagerServices(self._eager)
        self._masters = self.services.masters
        self.context = self.project = ""

    def skip_time(self, duration: float | str | timedelta | None = None) -> None:
        """Move the simulated clock forward, and run everything that becomes due, in order.

        Without a duration, the clock moves until every delayed or snoozed call has started, and the next timer of
        every workflow has fired.
        """
        if duration is None:
            self._eager.run_until(max(self._eager.scheduler.due_times(with_limits=False), default=0))
        else:
            self._eager.run_until(self._eager.scheduler.now_ms + runner.wait_ms(duration, "duration"))

    def replace(self, function: Function, replacement: Callable[..., Any]) -> None:
        """Call `replacement` instead of a task or a workflow until the block ends, wherever it was imported.

        The options of the task, such as `retries`, still apply. The replacement is not pickled, so it can be a mock.
        If the task has `batch_size`, the replacement takes a list and returns a list, like the task's function.
        """
        if not isinstance(function, Function):
            raise TypeError(f"only a task or a workflow can be replaced, got {function!r:.80}")
        if isinstance(function.function, Batched):
            replacement = function.function.replaced_by(replacement)
        runner.replacements[function._origin] = replacement

    def close(self, *, cancel: bool = False) -> None:
        """Do nothing: this client lasts as long as its `eager` block."""

    def __enter__(self) -> "EagerClient":
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def __repr__(self) -> str:
        return "<tiflow.Client eager>"

    def function(self, name: str) -> Never:
        raise FailedPrecondition(f"calling {name} by its name {NEEDS_CLUSTER}")

    def executor(self, *args: Any, **options: Any) -> Never:
        raise FailedPrecondition(f"an executor {NEEDS_CLUSTER}")

    @property
    def _calls(self) -> Any:
        return self._runner

    _starter = _calls


class _EagerServices(Services):
    awaited_streams = -sys.maxsize  # streams cost nothing here, and `_JobWaiter` would block the event loop
    executors = blobs = property(refuse_connection)

    def __init__(self, masters: EagerMasters) -> None:  # deliberately opens no channels
        self.masters = cast("Any", masters)
        self.rng, self.clock = random.SystemRandom(), SystemClock()
        self._store = masters.executor.store

    @property
    def job_waiter(self) -> Any:
        return _JobWaiter()

    def sends_only_data(self, wait: Wait | None = None) -> Waiting[bool]:
        yield from ()
        return cast("EagerMasters", self.masters).is_asked_by_caller()

    def new_upload(self, project: str, *, dry_run: bool = False) -> Never:
        raise FailedPrecondition(f"storing a value or starting a job file {NEEDS_CLUSTER}")

    def new_fetcher(self, id: str, uid: int, *, rerun_lost: bool, wait: Wait) -> Any:
        return _Fetcher(self._store)


class _Fetcher:
    """Reads large results. See `tiflow.client.cluster.large_results.Fetcher`."""

    job_has_ended = False

    def __init__(self, store: MemoryStore) -> None:
        self._store = store

    def __call__(self, kept: StoredResult, *_: object) -> bytes:
        return self._store.read(kept.file.blob)


class _JobWaiter:
    def add(self, uid: int, read: Callable[[None, bool | None], Any], pickles: bool | None) -> JobFuture:
        future = JobFuture()
        resolve([future], lambda: read(None, pickles))
        future.asked.set()
        return future


class _EagerFuture(Future[Any]):
    is_read = False

    def result(self, timeout: Any = None) -> Any:
        self.is_read = True
        return super().result()

    def exception(self, timeout: Any = None) -> BaseException | None:
        self.is_read = True
        return super().exception()


class _Runner:
    """Checks calls as the client and the masters do, and runs them. See `tiflow.python.runner.Runner`."""

    def __init__(self, client: EagerClient) -> None:
        self._client, self._masters = client, client._eager
        self._failed: list[tuple[str, _EagerFuture]] = []

    def submit(self, function: Function, arguments: Iterable[Arguments]) -> list[Any]:
        if running.shared_call.get() is None and not function.is_command:  # the caller is the test, and not a task
            runner.refuse_submit_in_app(function)
        if self._masters.is_asked_by_caller():
            raise PermissionDenied(f"the role caller cannot use submit and map; write {function.__name__}.start(...)")
        function = middleware.prepared_for_submit(function, arguments)
        given = check_options(options_for(function, SUBMIT), SUBMIT)
        keys, futures = KeyReader(function, given), []
        valid: dict[_EagerFuture, bytes] = {}  #: with the pickled arguments
        spec = _spec_of(function, given, is_call=False)
        for use in spec.task.limits:
            if use.limit.ordered:
                raise cannot_be_submitted(use.limit.name)
        for args, kwargs in arguments:
            if function.is_command:
                commands.check_call(function, args, kwargs)
            future = _EagerFuture()
            futures.append(future)
            with self._resolving(function, future):
                keys.keys(args, kwargs)
                valid[future] = _pickle_submitted(function, args, kwargs)
        if not valid:
            return futures

        work = _work_of(function, spec)
        work.arguments = list(valid.values())
        ended = self._masters.submit(_with_items(replace(spec, max_failures=0), [None] * len(valid)), work)
        for future, data in zip(valid, ended, strict=True):
            with self._resolving(function, future):
                future.set_result(calls.decode(data))
        return futures

    @contextmanager
    def _resolving(self, function: Function, future: _EagerFuture) -> Iterator[None]:
        """Give any exception of the block to a future."""
        try:
            yield
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001  whatever the call or a __reduce__ raises
            future.set_exception(error)
            self._failed.append((f"a call of {function.__name__}", future))

    def start(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Job[Any]:
        function = with_filled_key(function, args, kwargs)
        function = middleware.prepared(function, "start", (args, kwargs))
        ((args, kwargs),) = self._as_sent(function, [(args, kwargs)])
        return self.start_prepared(function, args, kwargs)

    def _as_sent(self, function: Function, arguments: Iterable[Arguments]) -> Iterable[Arguments]:
        if not self._masters.is_asked_by_caller():
            return arguments
        eager_caller.check_function(function)
        return eager_caller.as_received(function, arguments)

    def start_prepared(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Job[Any]:
        """Start a call that middleware has already seen."""
        return self._start(function, [(args, kwargs)], is_call=not function.is_workflow)

    def start_many(self, function: Function, rows: Iterable[tuple[Any, ...]], kwargs: dict[str, Any]) -> list[Any]:
        return start_each(lambda args: self.start(function, args, dict(kwargs)), rows)

    def start_map(self, function: Function, iterables: Sequence[Iterable[Any]], kwargs: dict[str, Any]) -> Job[Any]:
        refuse_strings(iterables)
        function = with_filled_key(function, iterables, kwargs, is_map=True)
        function = middleware.prepared(function, "start_map")
        arguments = ((args, kwargs) for args in zip(*iterables, strict=True))
        return self._start(function, self._as_sent(function, arguments), is_call=False)

    def _start(self, function: Function, arguments: Iterable[Arguments], *, is_call: bool) -> Job[Any]:
        place = WORKFLOW if function.is_workflow else START
        given = check_options(options_for(function, place), place)
        if given.get("gang"):
            raise InvalidArgument("gang: needs tasks that run side by side, unlike eager calls; use a local cluster")
        spec = _spec_of(function, given, is_call=is_call)
        keys, pickles = KeyReader(function, given), []
        input_uids: dict[int, None] = {}
        check = commands.check_call if function.is_command else check_arguments
        for args, kwargs in arguments:
            check(function, args, kwargs)
            check_has_times(function.function, args, kwargs)
            keys.keys(args, kwargs)
            pickles.append(self._pickled(function, (args, kwargs), input_uids))

        work = _work_of(function, spec)
        for key, follow_up in workflows.follow_ups_of(function).items():
            work.follow_ups[key] = _follow_up_of(follow_up)
        items: list[Any] = [None] * len(pickles)
        if function.is_workflow:
            items = [workflows.WorkflowItem(pickled=self._masters.executor.store.keep(pickles[0]))]
        else:
            work.arguments = pickles
            if spec.unique:  # the scheduler must see whether the arguments differ
                items = [blake2b(data).digest() for data in pickles]
        digest = _digest_of(pickles, has_inputs=bool(input_uids)) if spec.id else 0
        receipt = self._masters.start(_with_items(spec, items), work, digest, list(input_uids))
        return Job(self._client, receipt.job_id, receipt.uid, receipt.is_new)

    def _pickled(self, function: Function, arguments: Arguments, input_uids: dict[int, None]) -> bytes:
        """Pickle arguments, and add the jobs among them to `input_uids`.

        Raises InvalidArgument, and the exceptions of the futures among the arguments.
        """

        def replacement_of(source: Any) -> Any:
            if not (isinstance(source, Job) and source._client is self._client):
                return _value_of(source)
            input_uids[source.uid] = None
            if not function.is_command:
                return Placeholder(source.id, source.uid)
            if not commands.uses_item(function):
                return job_text(source.id, source.uid)
            commands.check_job_item(function, source.id, is_map=source.info().is_map)
            return _JobInItem(source.id, source.uid)

        with pickling_arguments(function, *arguments, replacement_of) as value_of:
            return pickler.dumps(arguments, value_of)

    def unread(self) -> list[tuple[str, BaseException]]:
        """Return the name and the exception of each failure that the test has not checked."""
        found = []
        for name, future in self._failed:
            error = standard.Future.exception(future)
            if error is not None and not future.is_read:
                found.append((name, error))
        for info, error_text, data in self._masters.unread_failures():
            raised = Raised.decode(data) if data else Raised(error_text)
            found.append((f"job {info.id} ({info.function})", raised.load()))
        return found


def _pickle_submitted(function: Function, args: Sequence[Any], kwargs: dict[str, Any]) -> bytes:
    """Raises the exceptions of the futures among the arguments, and the errors of pickling with a note."""
    try:
        return pickler.dumps((args, kwargs), _value_of)
    except Exception as error:  # whatever a __reduce__ raises
        culprits.note_arguments(error, function, args, kwargs)
        raise


class _JobInItem(Placeholder):
    """Is unpickled as the result of a job, in the form in which an executor passes it to a command."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_for_command, (self.id, self.uid)


def _load_for_command(job_id: str, uid: int) -> object:
    try:
        return result_for_command(job_id, calls.encode(load_result(job_id, uid)))
    except CannotRun as error:
        raise TaskFailed(str(error)) from None


def _work_of(function: Function, spec: JobSpec) -> EagerWork:
    task = spec.task
    if function.is_command:
        return EagerWork(command_function(function, task), task)
    return EagerWork(callable_of(function), task)


def _follow_up_of(function: Function) -> EagerWork:
    place = WORKFLOW if function.is_workflow else START
    given = check_options(options_for(function, place), place)
    return _work_of(function, _spec_of(function, given, is_call=not function.is_workflow))


def _spec_of(function: Function, given: dict[str, Any], *, is_call: bool) -> JobSpec:
    if function.is_workflow:
        determinism.check_once(function)
        given = {"grace": GRACE, **given}
    applied = {name: value for name, value in given.items() if name not in _NOT_APPLIED}
    name = f"{function.__module__}:{function.__qualname__}"
    work: Command | Python = with_identity(Python(name, rules=CURRENT_RULES), function, given)
    checked: Command | Python = Python("any:function")
    if function.is_command:
        work = checked = commands.line_of(function).work()
    spec = job_spec(build_task_spec(checked, applied), applied, is_call=is_call)
    checks.check(replace(spec, id=spec.id or "any"))
    # The limits are only needed to enforce their rules, such as that a plain call must not bypass them.
    limits = parse_limits(with_own_limit(given, function).get("limit", []), "limit")
    task = replace(spec.task, work=work, limits=tuple(map(LimitUse, limits)))
    if function.is_workflow:
        task = replace(task, work=replace(work, runs_as="workflow"))
    return replace(spec, task=task, open=function.is_workflow)


def _with_items(spec: JobSpec, items: Sequence[Any]) -> JobSpec:
    return replace(spec, task=replace(spec.task, count=len(items), items=items_encode(items)))


def _digest_of(pickles: Sequence[bytes], *, has_inputs: bool) -> int:
    """Return `CallRequest.digest`. Equal arguments can have different pickles."""
    digests: Sequence[int | bytes] = pickles
    if not has_inputs:  # loading would wait for them
        digests = [exact_digest(pickle.loads(data)) or data for data in pickles]
    if len(digests) == 1 and isinstance(digests[0], int):  # a workflow computes the same digest
        return digests[0]
    return int.from_bytes(blake2b(repr(digests).encode(), digest_size=7).digest()) + 1


def _value_of(source: Any) -> Any:
    return source.result()
