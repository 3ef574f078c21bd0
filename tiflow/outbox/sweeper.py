"""The tasks that a deploy adds for each outbox: one sweeps the table, one reports failures, and one is for operators.

The runs of the scheduled task are not kept, because nearly all of them find nothing. When a run fails, its follow-up
fails with the same error, and is kept like any other failed job.
"""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted, escape
from tiflow.outbox.rows import PAGE_ROWS, Keys, OpenTable, Row, Table
from tiflow.outbox.writing import KEEP_MS_MIN, default_keep_ms, now_ms
from tiflow.python import running
from tiflow.python.runner import Function
from tiflow.sdk.current import current
from tiflow.sdk.task import task
from tiflow.spec.deployed.apps import OUTBOX_RETRY, OUTBOX_SWEEP
from tiflow.spec.failures import describe
from tiflow.spec.model import DATA_OUTBOXES

if TYPE_CHECKING:
    from tiflow.outbox.delivery import Delivery

HOUR_MS = 3_600_000
ERROR_CHARS_MAX = 500
_END_OF_TIME_MS = (1 << 63) - 1


class OutboxError(Exception):
    """Some rows of an outbox cannot be started."""


class BaseOutbox:
    """What the outboxes of all libraries share. A deploy finds each instance that is a global of a module."""

    _name: str  #: the name of the table, with which the names of the tasks begin
    _chosen_data_only: bool | None = None

    @property
    def _data_only(self) -> bool:
        """See `Delivery.data_only`. The default depends on the running task, so it is not known at the import."""
        return running.follows(DATA_OUTBOXES) if self._chosen_data_only is None else self._chosen_data_only

    def _keys(self) -> Keys:
        raise NotImplementedError

    def _tables(self) -> Sequence[OpenTable]:
        """Return the table in each database."""
        raise NotImplementedError

    def _sweep(self) -> int:
        """Start the calls that are left in the outbox."""
        return self._deliver_due(now_ms(), allow_old=False, data_only=self._data_only)

    def _retry(self, allow_old: bool = False, allow_pickles: bool = False) -> int:
        """Try all rows of the outbox now, including refused rows, and return how many were delivered."""
        # The role `caller` cannot start this task, but it can write a new row and retry the job of a submitter.
        is_trusted = allow_pickles and (running.task_spec is None or current().attempt == 1)
        data_only = self._data_only and not is_trusted
        return self._deliver_due(_END_OF_TIME_MS, allow_old=allow_old, data_only=data_only)

    def _deliver_due(self, due_at_ms: int, *, allow_old: bool, data_only: bool) -> int:
        from tiflow.client.connect import current_client
        from tiflow.outbox.delivery import Delivery

        sweep = _Sweep(Delivery(current_client(), self._keys(), allow_old, data_only), due_at_ms)
        problems = []
        for open_table in self._tables():
            try:
                with open_table() as table:
                    sweep.visit(table)
            except Exception as error:  # noqa: BLE001  a database that is down must not hold up the others
                problems.append(describe(error))
        if sweep.refused:
            problems.append(f"refused rows: {sweep.refused} (see the column `error`), such as {sweep.example}")
        if problems:
            raise OutboxError(f"table {self._name}: {'; '.join(problems)}")
        return sweep.delivered


@dataclass
class _Sweep:
    delivery: "Delivery"
    due_at_ms: int
    delivered: int = 0
    refused: int = 0
    example: str = ""  #: describes one of the refused rows

    def visit(self, table: Table) -> None:
        after_id = ""
        while True:
            rows = table.read_page(after_id, self.due_at_ms)
            failed = self.delivery.deliver(table, rows)
            self.delivered += len(rows) - len(failed)
            if failed:
                table.save_errors([self._with_error(row, error) for row, error in failed])
            is_project_full = sum(isinstance(error, ResourceExhausted) for _, error in failed) == PAGE_ROWS
            if len(rows) < PAGE_ROWS or is_project_full:
                return
            after_id = rows[-1].id

    def _with_error(self, row: Row, error: Exception) -> Row:
        text = escape(describe(error))[:ERROR_CHARS_MAX]
        if _is_temporary(row, error):
            return replace(row, error=text, retry_at_ms=0)
        self.refused += 1
        self.example = f"row {row.id!r:.40} for {row.task!r:.200}: {text}"
        # A deploy may resolve the refusal. All refused rows become due together, and so cause one report per hour.
        next_hour_ms = (now_ms() // HOUR_MS + 1) * HOUR_MS
        return replace(row, error=text, retry_at_ms=next_hour_ms)


def _is_temporary(row: Row, error: Exception) -> bool:
    """Whether a row just waits for the next sweep. A missing function needs attention if no deploy brings it soon."""
    if isinstance(error, NotFound | FailedPrecondition):
        return now_ms() - row.written_at_ms < HOUR_MS
    return isinstance(error, ResourceExhausted)


@task(retries=None, keep=None, expires=None)
def tiflow_outbox_report(event: dict[str, Any]) -> None:
    """Fail with the error of a sweep of the outbox, because the sweep itself is not kept."""
    raise OutboxError(event["error"].removeprefix(f"{OutboxError.__name__}: "))


def sweep_name(table_name: str) -> str:
    return f"{table_name}_sweep"


def outboxes_in(module: ModuleType) -> dict[str, BaseOutbox]:
    """Return the outboxes among the globals of a module. `isinstance` would evaluate lazy objects."""
    return {name: value for name, value in vars(module).copy().items() if issubclass(type(value), BaseOutbox)}


def tasks_to_deploy() -> Iterator[Function]:
    """Yield the tasks of the outboxes in all imported modules, even in modules that the app does not list."""
    paths: dict[BaseOutbox, str] = {}
    for module in list(sys.modules.values()):
        if type(module) is ModuleType:
            for name, outbox in outboxes_in(module).items():
                paths.setdefault(outbox, f"{module.__name__}:{name}")

    keep_ms = default_keep_ms()
    if paths and keep_ms < KEEP_MS_MIN:  # a web server does not know the defaults, so it cannot refuse such calls
        raise InvalidArgument(
            f"defaults.keep = {keep_ms / 1_000:g}s: the outbox prevents duplicates only while a job is kept; set at "
            'least "1d", and set a shorter `keep` in the decorators of tasks that do not use the outbox'
        )

    # These options override the app's defaults. The priority keeps the tasks ahead of a backlog of jobs.
    options: dict[str, Any] = dict.fromkeys(("retries", "heartbeat", "deadline", "expires", "on_success"))
    options |= {"priority": 100, "timeout": "15m", "warn_after": None}
    for outbox, path in paths.items():
        yield task(path + OUTBOX_RETRY, name=f"{outbox._name}_retry", **options)
        yield task(
            path + OUTBOX_SWEEP,
            name=sweep_name(outbox._name),
            cron="* * * * *",
            missed="run-once",
            keep=0,
            on_failure=tiflow_outbox_report,
            **options,
        )
