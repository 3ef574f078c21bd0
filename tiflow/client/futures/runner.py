"""The runner of a connection: where `submit`, `map` and executors hand over their calls."""

import sys
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

from msgspec import msgpack

from tiflow.client.cluster.services import AnyClient
from tiflow.client.display import notebook
from tiflow.client.futures import commands
from tiflow.client.futures.future import CallFuture, Unread
from tiflow.client.futures.inputs import Inputs, PendingCall
from tiflow.client.futures.job import CallGroup
from tiflow.client.futures.prepared import Prepared, Reusable, SplitOptions
from tiflow.client.futures.queue import CLIENT_TTL_S, LABEL_CHARS_MAX, SubmitQueue
from tiflow.client.shipping.packed_calls import CallPacker
from tiflow.client.shipping.uploads import Upload
from tiflow.client.starting.batches import check_imported
from tiflow.client.starting.encoding import check_traveling, checked_options
from tiflow.errors import FailedPrecondition
from tiflow.python import middleware
from tiflow.python.commands import line_of
from tiflow.python.limits import KeyReader, with_own_limit
from tiflow.python.runner import Arguments, Function, callable_of, options_for, refuse_submit_in_app
from tiflow.rpc.api.call_streams import PART_CALLS_MAX
from tiflow.spec.deployed.call_options import traveling
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import project_in
from tiflow.spec.option_kinds import JOB_KINDS
from tiflow.spec.options import SUBMIT

CLOSED = "the connection to the cluster is closed; call tiflow.connect() again"


class ClusterRunner:
    """Sends the calls of a client to its cluster. Thread-safe.

    `end_with_task` makes the running task wait for its calls. It is called before each call of a task's client.
    """

    def __init__(self, client: AnyClient, end_with_task: Callable[[], None]) -> None:
        self.client = client
        self.lock = threading.RLock()  #: reentrant, because the garbage collector closes executors
        self.unread = Unread()
        self._queues: list[SubmitQueue] = []  #: kept until they have ended and their results have been fetched
        self.queue = self.new_queue()  #: the queue for `submit` and `map`
        self._inputs = Inputs()
        self._end_with_task = end_with_task
        self._refusal = ""
        self._is_closing = False

    def new_queue(self) -> SubmitQueue:
        queue = SubmitQueue(self.client, self.lock, self.unread, CLIENT_TTL_S)
        with self.lock:
            self._queues = [*(one for one in self._queues if one.left or not one.has_ended()), queue]
        return queue

    def submit(self, function: Function, calls: Iterable[Arguments]) -> list[Any]:
        if function.is_command:
            return self._submit_command(function, calls)
        if middleware.installed:
            function = middleware.prepared_for_submit(function, calls)
        reusable: Reusable | None = function._reusable
        if reusable is None or not reusable.is_current(function, self.queue):
            reusable = function._reusable = Reusable(function, partial(self._prepare_task, function))
        return self.send(reusable.prepared, calls)

    def _prepare_task(self, function: Function) -> Prepared:
        function._check_outermost()
        refuse_submit_in_app(function)
        return self.prepare(self.queue, function, callable_of(function), self._options_of(function))

    def _submit_command(self, task: Function, arguments: Iterable[Arguments]) -> list[Any]:
        queue, options = self.queue, self._options_of(task)
        check_imported()
        self._check_open(queue)
        self._end_with_task()
        template = queue.templates.of_command(
            line_of(task), options.project, with_own_limit(options.of_template, task)
        )
        group = queue.group_for(task.__name__, options.of_job)
        upload = Upload(self.client.services.blobs, options.project, is_deferred=True)
        ready = commands.calls_of(
            task, arguments, queue, group, template, KeyReader(task, options.of_template), upload
        )
        if options.traveling:
            encoded = msgpack.encode(options.traveling)
            for call in ready:
                call.options = encoded
        self._enqueue(queue, group, ready)
        return [call.future for call in ready]

    def _options_of(self, task: Function) -> SplitOptions:
        options = self.split(checked_options(options_for(task, SUBMIT), SUBMIT), task._caller_options)
        options.of_job["labels"] = {"function": task.__name__[:LABEL_CHARS_MAX], **options.of_job.get("labels", {})}
        return options

    def split(self, given: Mapping[str, Any], of_caller: Collection[str] = ()) -> SplitOptions:
        """Separate checked options. `of_caller` names those that were set for a call, and not for its function."""
        project = given.get("project") or project_in(given.get("id", ""), self.client.project) or DEFAULT_PROJECT
        options = SplitOptions(project, {}, {"project": project}, traveling(given, of_caller))
        if options.traveling:
            check_traveling(options.traveling)
        for name, value in given.items():
            if name in options.traveling:
                continue
            if name in JOB_KINDS:
                options.of_job.setdefault(name, value)
            else:
                options.of_template[name] = value
        return options

    def prepare(
        self, queue: SubmitQueue, named: Callable[..., Any], function: Callable[..., Any], options: SplitOptions
    ) -> Prepared:
        """See `Prepared`."""
        check_imported()
        self._check_open(queue)
        # A call that waits in the cluster would count toward `max_workers`, and hold up the calls that can run.
        key = options.project, queue.max_workers is None
        with self.lock:
            packer = self._inputs.packers.get(key)
            if packer is None:
                upload = Upload(self.client.services.blobs, options.project, is_deferred=True)
                packer = self._inputs.packers[key] = CallPacker(upload, takes_jobs=queue.max_workers is None)
        return Prepared(queue, named, function, options, packer)

    def send(self, prepared: Prepared, arguments: Iterable[Arguments], *, is_wanted: bool = True) -> list[CallFuture]:
        """Pickle calls, queue them, and return their futures. This never waits for the network.

        Args:
            arguments: If iterating over them raises an exception, no call is made.
            is_wanted: Whether large results are fetched at once, and not only after `SubmitQueue.prefetch`.
        """
        if self.client.services.is_of_tasks:
            self._end_with_task()
        queue = prepared.queue
        # The first calls of a long list run while the others are pickled. An iterator or a key may raise an error.
        sends_early = type(arguments) is list and prepared.key_reader is None
        futures: list[CallFuture] = []
        ready: list[PendingCall] = []
        try:
            for future, call in prepared.pickle_calls(arguments):
                future.is_wanted = is_wanted
                futures.append(future)
                if call is not None:
                    ready.append(call)
                if sends_early and len(ready) == PART_CALLS_MAX:
                    self._enqueue(queue, prepared.group, ready)
                    ready = []
            self._enqueue(queue, prepared.group, ready)
        except BaseException:  # such as Ctrl-C, after which nobody has the futures
            queue.cancel(futures, force=True)
            raise
        if "IPython" in sys.modules and notebook.is_active():
            for tally in {queue.tally, self.queue.tally}:
                tally.add(futures)
        return futures

    def _enqueue(self, queue: SubmitQueue, group: CallGroup, calls: list[PendingCall]) -> None:
        with self.lock:
            self._check_open(queue)
            staged = queue.add(group, calls)
        for call in staged:
            self._inputs.add(call)

    def _check_open(self, queue: SubmitQueue) -> None:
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
