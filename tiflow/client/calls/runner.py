"""The runner of a connection: where `submit`, `map` and executors hand over their calls."""

import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from tiflow.client import by_name, starting
from tiflow.client.calls import commands
from tiflow.client.calls.future import CallFuture, Unread
from tiflow.client.calls.inputs import Call, Inputs
from tiflow.client.calls.queue import CLIENT_TTL_S, LABEL_CHARS_MAX, Queue
from tiflow.client.calls.templates import CACHED_MAX
from tiflow.client.connection import Connection
from tiflow.client.display import notebook
from tiflow.client.shipping.refs import Packed, Packer
from tiflow.client.shipping.uploads import Upload
from tiflow.client.submission import check_imported
from tiflow.client.workflows import submission as workflow_submission
from tiflow.errors import FailedPrecondition
from tiflow.python import calls, texts
from tiflow.python.commands import line_of
from tiflow.python.limits import KeyReader, with_own_limit
from tiflow.python.pickling import pickler
from tiflow.python.runner import Arguments, Function, callable_of, name_of, options_for, refuse_submit_in_app
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import project_in
from tiflow.spec.options import JOB_KINDS, START, SUBMIT, check_options

CLOSED = "the connection to the cluster is closed; call tiflow.connect() again"
_SIMPLE = frozenset({int, float, str, bool})


class SplitOptions(NamedTuple):
    project: str
    of_calls: dict[str, Any]
    of_job: dict[str, Any]


class ClusterRunner:
    """Sends the calls of a client to its cluster. Thread-safe."""

    def __init__(self, client: Connection) -> None:
        self.client = client
        self.lock = threading.RLock()  #: reentrant, because the garbage collector closes executors
        self.unread = Unread()
        self._queues: list[Queue] = []  #: kept until they have ended and their results have been fetched
        self.queue = self.new_queue(CLIENT_TTL_S)  #: the queue for `submit` and `map`
        self._inputs = Inputs()
        self._checked: dict[object, SplitOptions] = {}  #: the recently used options of tasks
        self._refusal = ""
        self._is_closing = False

    def new_queue(self, client_ttl_s: float) -> Queue:
        queue = Queue(self.client, self.lock, self.unread, client_ttl_s)
        with self.lock:
            self._queues = [*(one for one in self._queues if one.left or not one.has_ended()), queue]
        return queue

    def submit(self, function: Function, calls: Iterable[Arguments]) -> list[Any]:
        if function.is_command:
            return self._submit_command(function, calls)
        refuse_submit_in_app(function)
        explicit, key = function.explicit_options, None
        if _SIMPLE.issuperset(map(type, explicit.values())):  # other values may change, or look alike
            key = function.__name__, repr(explicit), *function.caller_options
        options = self._checked.get(key)
        if options is None:
            given = check_options(options_for(function, SUBMIT), SUBMIT)
            given["labels"] = {"function": function.__name__[:LABEL_CHARS_MAX], **given.get("labels", {})}
            options = self.split(given)
            if len(self._checked) >= CACHED_MAX:
                self._checked.clear()
            if key is not None:
                self._checked[key] = options
        return self.send(self.queue, function, callable_of(function), options, calls)

    def _submit_command(self, task: Function, arguments: Iterable[Arguments]) -> list[Any]:
        queue, given = self.queue, check_options(options_for(task, SUBMIT), SUBMIT)
        given["labels"] = {"function": task.__name__[:LABEL_CHARS_MAX], **given.get("labels", {})}
        project, call_options, job_options = self.split(given)
        check_imported()
        self._check_open(queue)
        self.client._end_with_task()
        template = queue.templates.of_command(line_of(task), project, with_own_limit(call_options, task))
        with self.lock:
            lane = queue.lane_for(task.__name__, job_options)
        upload = Upload(self.client._blobs, project, is_deferred=True)
        ready = commands.calls_of(task, arguments, queue, lane, template, KeyReader(task, call_options), upload)
        with self.lock:
            self._check_open(queue)
            staged = queue.add(lane, ready)
        for call in staged:
            self._inputs.add(call)
        return [call.future for call in ready]

    def split(self, options: Mapping[str, Any]) -> SplitOptions:
        """Separate checked options into those of the calls and those of their job."""
        project = options.get("project") or project_in(options.get("id", ""), self.client.project) or DEFAULT_PROJECT
        of_calls = {key: value for key, value in options.items() if key not in JOB_KINDS}
        of_job = {key: value for key, value in options.items() if key in JOB_KINDS}
        return SplitOptions(project, of_calls, of_job | {"project": project})

    def send(
        self,
        queue: Queue,
        named: Callable[..., Any],
        function: Callable[..., Any],
        options: SplitOptions,
        arguments: Iterable[Arguments],
        *,
        is_wanted: bool = True,
    ) -> list[CallFuture]:
        """Pickle calls of `function`, queue them, and return their futures. This never waits for the network.

        Args:
            named: The function as the user knows it.
            arguments: If iterating over them raises an exception, no call is made.
            is_wanted: Whether large results are fetched at once, and not only after `Queue.prefetch`.
        """
        check_imported()
        self._check_open(queue)
        self.client._end_with_task()
        name = name_of(named)
        project, call_options, job_options = options
        key_reader = None
        if "limit" in call_options:
            key_reader = KeyReader(named, call_options)
        if "concurrency" in call_options:
            call_options = with_own_limit(call_options, named)
        template = queue.templates.get(name, project, call_options)
        with self.lock:
            lane = queue.lane_for(name, job_options)
            packer = self._inputs.packers.get(project)
            if packer is None:
                packer = self._inputs.packers[project] = Packer(Upload(self.client._blobs, project, is_deferred=True))
        # the items of a chunk have no names by which a secret could be recognized
        is_chunked = isinstance(function, calls.CallEach)
        has_texts = template.group.show_values and not is_chunked
        parameters = texts.parameter_names(function) if has_texts else ()
        futures, ready, pickled = [], [], None
        for args, kwargs in arguments:
            keys = () if key_reader is None else key_reader.keys(args, kwargs)
            future = CallFuture(queue, lane, name)
            future.is_wanted = is_wanted
            futures.append(future)
            try:
                if pickled is None:
                    pickled = calls.PickledFunction(function, packer, may_change=not isinstance(arguments, Sequence))
                call = Call(pickled.pickled, pickled.dump_arguments(args, kwargs), future, template, keys)
            except Exception as error:  # noqa: BLE001  whatever the user's __reduce__ raises
                for note in pickler.describe_problem_globals(function):
                    error.add_note(note)
                queue.finish(future, error)
                continue
            if has_texts:
                call.text = texts.join_arguments(parameters, texts.describe_arguments(args, kwargs))
            if type(call.function) is not bytes or type(call.arguments) is not bytes:
                call.packed = [one for one in (call.function, call.arguments) if isinstance(one, Packed)]
            ready.append(call)
        if pickled is not None:
            pickled.warn_of_copies(has_initializer=queue.templates.initializer is not None)
        with self.lock:
            self._check_open(queue)
            staged = queue.add(lane, ready)
        for call in staged:
            self._inputs.add(call)
        if notebook.is_active():
            for tally in {queue.tally, self.queue.tally}:
                tally.add(futures)
        return futures

    def _check_open(self, queue: Queue) -> None:
        if queue.refusal is not None:
            raise type(queue.refusal)(*queue.refusal.args)
        if self._refusal:
            raise FailedPrecondition(self._refusal)
        # as after `shutdown`; otherwise joblib would keep submitting forever
        if self._is_closing and queue is not self.queue:
            raise FailedPrecondition(CLOSED)

    def close(self, *, cancel: bool, fetch: bool) -> None:
        """Wait for all calls, or with `cancel` stop them. With `fetch`, their results stay readable."""
        try:
            if not cancel:
                self._wait()
                for line in self.unread.take_lines():
                    print(line, file=sys.stderr)
        finally:
            with self.lock:
                self._refusal = CLOSED
            for queue in self._queues:
                queue.abort()
        if fetch:
            for queue in self._queues:
                queue.fetch_left()

    def _wait(self) -> None:
        """Wait for all calls, including calls submitted by callbacks. Executors stop accepting calls."""
        self._is_closing = True
        while queues := [queue for queue in self._queues if not queue.has_ended()]:
            for queue in queues:
                queue.close()
            for queue in queues:
                queue.join()

    def reopen(self) -> None:
        """Accept calls again after `close`, except from executors that were shut down."""
        with self.lock:
            self._refusal, self._is_closing = "", False
            for queue in self._queues:
                queue.is_closed = queue.refusal is not None
                queue.templates.clear()  # their blobs were released

    def is_closed(self) -> bool:
        return bool(self._refusal)

    def detach(self) -> None:
        """Leave the calls to the parent process. This runs in a forked child."""
        self._refusal = "this executor or future belongs to the parent process; create a new one in this process"
        self.lock = threading.RLock()
        for queue in self._queues:
            queue.detach(FailedPrecondition(self._refusal))

    def start(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if function.is_command:
            return starting.start_command(self.client, function, args, kwargs)
        named = by_name.named_function(self.client, function)
        if named is not None:
            return named.start(*args, **kwargs)
        if function.is_workflow:
            return workflow_submission.submit(self.client, function, args, kwargs)
        return starting.start_call(self.client, function.target, args, kwargs, options_for(function, START))

    def start_map(self, function: Function, iterables: Sequence[Iterable[Any]], kwargs: dict[str, Any]) -> Any:
        if function.is_command:
            return starting.start_command_map(self.client, function, iterables, kwargs)
        named = by_name.named_function(self.client, function)
        if named is not None:
            return named.start_map(*iterables, **kwargs)
        return starting.start_map(self.client, function.target, iterables, kwargs, options_for(function, START))
