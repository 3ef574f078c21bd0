"""Delivers rows right after their commit. The relay tries each row once, and leaves all trouble to the sweeper."""

import atexit
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, NamedTuple, cast
from weakref import WeakSet

from tiflow.base.systems import after_fork
from tiflow.base.threads import OwnThread
from tiflow.errors import TiflowError
from tiflow.outbox.rows import PAGE_ROWS, Keys, OpenTable, Table
from tiflow.outbox.sweeper import sweep_name
from tiflow.python import running
from tiflow.spec.failures import describe

if TYPE_CHECKING:
    from tiflow.client.client import Client

WAITING_MAX = 10_000  #: while the cluster hangs, older rows are left to the sweeper
IDLE_S = 5.0  #: how long an idle thread keeps its connection to the database
EXIT_S = 2.0  #: how long the end of a process or a task waits for deliveries

log = logging.getLogger("tiflow.outbox")
_relays: "WeakSet[Relay]" = WeakSet()


class _Waiting(NamedTuple):
    id: str
    client: "Client | None"  #: the connection that the writer had chosen, if any
    data_only: bool  #: only the writer's thread knows the rules of its task


class Relay:
    """The thread of one table, which exists only while there is work. Thread-safe."""

    def __init__(
        self, name: str, open_table: OpenTable, keys: Callable[[], Keys], data_only: Callable[[], bool] = lambda: True
    ) -> None:
        self._data_only = data_only
        self._name, self._open_table, self._keys = name, open_table, keys
        self._has_looked_for_sweeper = False
        self._is_failing = False  #: so that an outage logs one warning
        self._reset()
        after_fork(self._reset)  # the thread and its rows stay with the parent
        _relays.add(self)

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._waiting: deque[_Waiting] = deque(maxlen=WAITING_MAX)
        self._has_thread = False
        self._is_finishing = False
        self._added = self._tried = 0  #: numbers of rows; the dropped rows count as tried
        self._shared_calls: WeakSet[ExitStack] = WeakSet()  #: those that wait for their rows when they end

    def add(self, ids: Sequence[str], client: "Client | None" = None) -> None:
        """Deliver each of these rows if it was committed. This neither waits nor raises.

        The client is the current connection by default. A Celery message needs the client of its broker URL.
        """
        from tiflow.client.connection import connections

        if client is None:
            client = cast("Client | None", connections.current(is_for_call=False))
        with self._changed:
            self._waiting.extend(_Waiting(id, client, self._data_only()) for id in ids)
            self._added += len(ids)
            self._changed.notify_all()
            if running.is_shared:
                self._delay_end_of_shared_call()
            if self._has_thread:
                return
            try:
                OwnThread(target=self._run, name="tiflow-outbox", daemon=True).start()
            except RuntimeError:  # the process is exiting, or has too many threads
                return
            self._has_thread = True
        if running.task_spec is not None and not running.is_shared:
            running.at_end_of_task().callback(self.finish, EXIT_S)

    def _delay_end_of_shared_call(self) -> None:
        """The thread needs a token, which expires with its call. Other calls may keep the thread busy forever, so a
        call waits only for the rows that were added before its end."""
        at_end = running.at_end_of_task()
        if at_end not in self._shared_calls:
            self._shared_calls.add(at_end)
            at_end.callback(self._wait_for_present_rows)

    def _wait_for_present_rows(self) -> None:
        with self._changed:
            added = self._added
            self._changed.wait_for(lambda: self._tried >= added or not self._has_thread, EXIT_S)

    def finish(self, timeout_s: float) -> None:
        """Wait until the thread has tried all rows, and has closed its connection."""
        with self._changed:
            self._is_finishing = self._has_thread
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._has_thread, timeout_s)

    def _run(self) -> None:
        while True:
            try:
                self._deliver_until_idle()
            except Exception as error:  # noqa: BLE001  each database driver has its own errors
                self._warn(error)
            with self._changed:
                if not self._waiting:
                    self._has_thread = self._is_finishing = False
                    self._changed.notify_all()
                    return

    def _deliver_until_idle(self) -> None:
        page = self._take()  # before the table is opened, so that a database that is down causes no endless loop
        with self._open_table() as table:
            while page:
                try:
                    self._deliver(table, page)
                except TiflowError as error:
                    self._warn(error)
                page = self._take()

    def _take(self) -> list[_Waiting]:
        """Return the next rows that have the same client, or [] if the thread should end."""
        with self._changed:
            self._tried = self._added - len(self._waiting)
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._waiting or self._is_finishing, IDLE_S)
            if not self._waiting:
                return []
            page = [self._waiting.popleft()]
            while self._waiting and len(page) < PAGE_ROWS and self._waiting[0].client is page[0].client:
                page.append(self._waiting.popleft())
            return page

    def _deliver(self, table: Table, page: Sequence[_Waiting]) -> None:
        from tiflow.outbox.delivery import Delivery

        rows = table.read([waiting.id for waiting in page])
        if not rows:
            return
        client = page[0].client or _default_client()
        failed = Delivery(client, self._keys(), data_only=page[0].data_only).deliver(table, rows)
        if failed:
            self._warn(failed[0][1])
            return
        self._is_failing = False
        if not self._has_looked_for_sweeper:
            self._has_looked_for_sweeper = True
            self._look_for_sweeper(client, rows[0].task.partition("/")[0])

    def _look_for_sweeper(self, client: "Client", app: str) -> None:
        """Without a sweeper, everything would seem to work until the first crash or outage."""
        name = sweep_name(self._name)
        with suppress(TiflowError):  # the token may not be allowed to read the app
            if not any(function.name == name for function in client.apps.get(app).functions):
                log.error(
                    "the app %s has no task %s, so nothing starts the rows that a crash or an outage leaves behind; "
                    "define the outbox at the top level of a deployed module, and run `tiflow deploy`",
                    app,
                    name,
                )

    def _warn(self, error: Exception) -> None:
        if not self._is_failing:
            log.warning("rows stay in %s until its scheduled task starts them: %s", self._name, describe(error))
        self._is_failing = True


def deliver_eagerly(table: Table, ids: Sequence[str], keys: Keys) -> None:
    """Replace the relay in eager mode: run the committed calls now, as they were written, and raise a refusal."""
    from tiflow.outbox.delivery import Delivery

    delivery = Delivery(_default_client(), keys)
    for id in ids:
        for _, error in delivery.deliver(table, table.read([id])):
            raise error


def _default_client() -> "Client":
    from tiflow.client import connect
    from tiflow.client.connecting import cluster_choice

    if cluster_choice.is_in_task():  # a task's own client would be closed while the thread is using it
        return connect.client_of_worker()
    return connect.current_client()


@atexit.register
def _finish_all() -> None:
    until_s = time.monotonic() + EXIT_S
    for relay in list(_relays):
        relay.finish(until_s - time.monotonic())
