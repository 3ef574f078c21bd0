"""The runner of a connection: where `submit`, `map` and executors hand over their calls."""

import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent import futures as standard
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from msgspec.structs import replace

from tiflow.client import starting
from tiflow.client.calls.future import CallFuture
from tiflow.client.calls.inputs import Call, Inputs
from tiflow.client.calls.job import Context
from tiflow.client.calls.queue import Gate, Queue
from tiflow.client.calls.templates import Templates
from tiflow.client.connection import Connection
from tiflow.client.display import notebook
from tiflow.client.display.tally import Tally
from tiflow.client.shipping.refs import Packed, Packer
from tiflow.client.shipping.uploads import DeferredUpload
from tiflow.client.submission import check_imported
from tiflow.errors import FailedPrecondition
from tiflow.python import calls, pickler
from tiflow.python.runner import Arguments, Function, callable_of, name_of
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import project_in
from tiflow.spec.options import JOB_KINDS, SUBMIT, check_options
from tiflow.spec.validate import check_job

CLIENT_TTL_S = 30.0
QUEUES_MAX = 32  #: queues of one sender that accept calls; each has a job and two threads
LABEL_CHARS_MAX = 60
CLOSED = "the connection to the cluster is closed; call tiflow.connect() again"


@dataclass(eq=False)
class Sender:
    """The state of one source of calls: the `submit` and `map` of a connection, or an executor."""

    templates: Templates
    client_ttl_s: float = CLIENT_TTL_S
    limits: tuple[tuple[Gate, int], ...] = ()  #: applies to all its calls
    refusal: Exception | None = None  #: what further calls raise
    queues: dict[str, Queue] = field(default_factory=dict)  #: by job options; least recently used first
    unfinished: list[Queue] = field(default_factory=list)  #: also those that no longer accept calls
    tally: Tally = field(default_factory=Tally)  #: empty outside of notebooks, because counting takes time

    def is_silent(self) -> bool:
        return any(job.is_silent() for queue in self.unfinished for job in queue.jobs)


class ClusterRunner:
    """Sends the calls of a client to its cluster. See `Runner`. Thread-safe."""

    def __init__(self, client: Connection) -> None:
        self.context = Context(client._masters, client._executors, client._blobs)
        self.sender = Sender(Templates(self.context.blobs))
        self._client = client
        self._inputs = Inputs()
        self._queues: list[Queue] = []  #: of all senders, until they have ended
        self._gates: WeakValueDictionary[object, Gate] = WeakValueDictionary()  #: by function
        self._refusal = ""
        self._is_closing = False

    def call(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return function.run_here(*args, **kwargs)

    def submit(self, function: Function, calls: Iterable[Arguments]) -> list[Any]:
        options = {}
        if function.explicit_options:
            options = check_options(function.explicit_options, SUBMIT)
        options["labels"] = {"function": function.__name__[:LABEL_CHARS_MAX], **options.get("labels", {})}
        return self.send(self.sender, function, callable_of(function), options, calls)

    def send(
        self,
        sender: Sender,
        named: Callable[..., Any],
        function: Callable[..., Any],
        options: Mapping[str, Any],
        arguments: Iterable[Arguments],
        *,
        is_wanted: bool = True,
    ) -> list[CallFuture]:
        """Pickle calls of `function`, queue them, and return their futures. This never waits for the network.

        Args:
            named: The function as the user knows it.
            options: Checked options.
            arguments: If iterating over them raises an exception, no call is made.
            is_wanted: Whether large results are fetched at once, and not only after `Queue.prefetch`.
        """
        check_imported()
        self._check_open(sender)
        name = name_of(named)
        project = options.get("project") or project_in(options.get("id", ""), self._client.project) or DEFAULT_PROJECT
        call_options = {key: value for key, value in options.items() if key not in JOB_KINDS}
        job_options = {key: value for key, value in options.items() if key in JOB_KINDS} | {"project": project}
        template = sender.templates.get(name, project, call_options)
        with self.context.lock:
            queue = self._queue_for(sender, name, job_options)
            packer = self._inputs.packers.setdefault(project, Packer(DeferredUpload(self.context.blobs, project)))
            limits = sender.limits
            if "concurrency" in options:
                key = getattr(named, "__module__", ""), getattr(named, "__qualname__", name)
                limits = ((self._gates.setdefault(key, Gate()), options["concurrency"]), *limits)
        futures, ready, pickled = [], [], None
        for args, kwargs in arguments:
            future = CallFuture(queue, name)
            future.is_wanted = is_wanted
            futures.append(future)
            try:
                if pickled is None:
                    pickled = calls.PickledFunction(function, packer, may_change=not isinstance(arguments, Sequence))
                call = Call(pickled.pickled, pickled.dump_arguments(args, kwargs), future, template, limits)
            except Exception as error:  # noqa: BLE001  whatever the user's __reduce__ raises
                for note in pickler.describe_problem_globals(function):
                    error.add_note(note)
                queue.finish(future, error)
                continue
            if type(call.function) is not bytes or type(call.arguments) is not bytes:
                call.packed = [one for one in (call.function, call.arguments) if isinstance(one, Packed)]
            ready.append(call)
        if pickled is not None:
            pickled.warn_of_copies(has_initializer=sender.templates.initializer is not None)
        queue.update_main()
        with self.context.lock:
            self._check_open(sender)
            if queue.is_closed:  # while the calls were pickled
                main, queue = queue.main, self._queue_for(sender, name, job_options)
                queue.main = main
                for call in ready:
                    call.future.queue = queue
            staged = queue.add(ready)
        for call in staged:
            self._inputs.add(call)
        if notebook.is_active():
            for tally in {sender.tally, self.sender.tally}:
                tally.add(futures)
        return futures

    def _check_open(self, sender: Sender) -> None:
        if sender.refusal is not None:
            raise type(sender.refusal)(*sender.refusal.args)
        if self._refusal:
            raise FailedPrecondition(self._refusal)
        if self._is_closing and sender is not self.sender:  # as after `shutdown`; joblib would submit without end
            raise FailedPrecondition(CLOSED)

    def _queue_for(self, sender: Sender, name: str, options: dict[str, Any]) -> Queue:
        key = repr(sorted(options.items()))
        queue = sender.queues.pop(key, None)
        if queue is None or queue.is_closed:
            labels = {"function": name[:LABEL_CHARS_MAX], **options.get("labels", {})}
            ttl_ms = round(sender.client_ttl_s * 1_000)
            spec = job_spec((), options | {"labels": labels}, open=True, client_ttl_ms=ttl_ms)
            check_job(replace(spec, id=spec.id or "generated"))
            queue = Queue(self.context, spec, name)
            self._queues = [*(one for one in self._queues if not one.has_ended()), queue]
            sender.unfinished = [*(one for one in sender.unfinished if not one.has_ended()), queue]
        sender.queues[key] = queue
        if len(sender.queues) > QUEUES_MAX:
            sender.queues.pop(next(iter(sender.queues))).close()
        return queue

    def close(self, *, cancel: bool, fetch: bool) -> None:
        """Wait for all calls, or with `cancel` stop them. With `fetch`, their results stay readable."""
        try:
            if not cancel:
                self._wait()
                for line in self.context.unread.take_lines():
                    print(line, file=sys.stderr)
        finally:
            with self.context.lock:
                self._refusal = CLOSED
            for queue in self._queues:
                queue.abort()
        if fetch:
            self.fetch_left()

    def fetch_left(self, queues: Sequence[Queue] | None = None) -> None:
        """Fetch the results that were left in the cluster and still have a future. Default: those of all queues."""
        with self.context.lock:
            left = [future for future in self.context.left if queues is None or future.queue in queues]
        for future in left:
            with suppress(Exception):  # `result` tries again, and raises the error
                future.fetch_deferred()

    def _wait(self) -> None:
        """Wait for all calls, also for those that their callbacks submit. Executors accept no more calls."""
        self._is_closing = True
        while queues := [queue for queue in self._queues if not queue.has_ended()]:
            for queue in queues:
                queue.close()
            for queue in queues:
                queue.join()

    def is_closed(self) -> bool:
        return bool(self._refusal)

    def detach(self) -> None:
        """Leave the calls to the parent process. This runs in a forked child."""
        self._refusal = "this executor or future belongs to the parent process; create a new one in this process"
        self.context.lock = threading.RLock()
        for queue in self._queues:
            queue.detach(FailedPrecondition(self._refusal))

    def start(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return starting.start_call(self._client, function.target, args, kwargs, function.explicit_options)

    def start_map(self, function: Function, iterables: Sequence[Iterable[Any]], kwargs: dict[str, Any]) -> Any:
        return starting.start_map(self._client, function.target, iterables, kwargs, function.explicit_options)

    def completed(
        self, futures: Sequence[standard.Future[Any]], timeout_s: float | None, *, needs_all: bool = False
    ) -> Iterator[standard.Future[Any]]:
        return standard.as_completed(futures, timeout_s)

    def sleep(self, duration_ms: int) -> None:
        time.sleep(duration_ms / 1_000)

    def signal(self, name: str) -> Any:
        raise FailedPrecondition("only a workflow that runs on the cluster receives signals; start it with `start`")

    def put(self, value: object, project: str) -> Any:
        return starting.put(self._client, value, project)
