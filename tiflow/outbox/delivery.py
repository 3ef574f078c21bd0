"""Starts the jobs of rows. The relay, the sweeper and eager mode all deliver through `Delivery.deliver`."""

import dataclasses
import pkgutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeAlias, cast

from msgspec.structs import replace

from tiflow.client.client import Client
from tiflow.client.starting.batches import NewJob, StartBatch
from tiflow.client.starting.by_name import NamedFunction
from tiflow.errors import (
    CLASSES,
    AlreadyExists,
    Internal,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    Rejected,
    Unavailable,
)
from tiflow.outbox.rows import CELERY_TARGET, Keys, Row, StoredCall, Table, verified_call
from tiflow.outbox.writing import default_keep_ms, eager_tasks, is_eager, now_ms
from tiflow.python import runner
from tiflow.python.signatures import from_json
from tiflow.rpc.api.arguments import JsonArguments
from tiflow.rpc.api.starts import Start, StartAnswer
from tiflow.spec import names
from tiflow.spec.idempotency_keys import outbox_token

_Outcomes: TypeAlias = dict[str, Exception | None]  #: by the id of the row; None means that the job exists


class _Loaded(NamedTuple):
    row: Row
    target: str
    options: dict[str, Any]
    arguments: runner.Arguments
    json_text: bytes  #: if it is not empty, it takes the place of `arguments`; see `StoredCall.json_text`
    waited_ms: int  #: since the row was written, or since the end of its delay
    sent_at_ms: int  #: the masters refuse the row unless they remember all rows that they have started since then


@dataclass(frozen=True)
class Delivery:
    client: Client
    keys: Keys
    allow_old: bool = False  #: whether to start rows whose job the cluster may have run and forgotten
    #: whether the rows are trusted only like the role `caller`. The masters enforce its rules, even for the sweeper
    data_only: bool = False

    def deliver(self, table: Table, rows: Sequence[Row]) -> list[tuple[Row, Exception]]:
        """Start the jobs of rows, and delete those rows. Return the other rows with their errors.

        An error that concerns all rows, such as an outage, is raised. The rows then stay in the table.
        """
        if not rows:
            return []
        ids = [row.id for row in rows]
        table.begin_sends(ids, now_ms())

        outcomes: _Outcomes = {}
        sent: set[str] = set()
        try:
            left = rows = table.read(ids)  # another sender may have set `sent_at_ms`, or deleted the row
            while left:  # a batch of several messages stops at the first message with a refusal
                self._start(left, outcomes, sent)
                left = [row for row in left if row.id not in outcomes]
        finally:
            unsent = [id for id in ids if id not in sent]
            if unsent:
                table.cancel_sends(unsent)

        delivered, failed = [], []
        for row in rows:
            error = outcomes[row.id]
            if error is None or (isinstance(error, AlreadyExists) and self._owns_id(row)):
                delivered.append(row.id)
            else:
                failed.append((row, error))
        if delivered:
            table.delete(delivered)
        return failed

    def _owns_id(self, row: Row) -> bool:
        """Whether a job with the id can only be this call. An id that the user chose may belong to another call."""
        if row.job_id == row.id:
            return True
        return verified_call(row, self.keys, data_only=self.data_only).target == CELERY_TARGET

    def _start(self, rows: Sequence[Row], outcomes: _Outcomes, sent: set[str]) -> None:
        """Add the outcome of at least one row. Even after an error, `sent` gains the rows that may have a job."""
        if is_eager():
            self._add(None, rows[0], outcomes)
            return
        batch = StartBatch(self.client)
        added: list[str] = []  # the ids of the rows, by their position in the batch
        try:
            for row in rows:
                self._add(batch, row, outcomes)
            added = [row.id for row in rows if row.id not in outcomes]
            batch.send()
        except Rejected as error:
            if any(row.id in outcomes for row in rows):
                return
            if not isinstance(error, InvalidArgument):
                raise
            if len(rows) == 1:
                outcomes[rows[0].id] = error
                return
            for row in rows:  # one of them has made the whole message invalid
                self._start([row], outcomes, sent)
        finally:
            sent.update(added[position] for position in (*batch.started, *batch.uncertain))
            batch.release()

    def _add(self, batch: StartBatch | None, row: Row, outcomes: _Outcomes) -> None:
        """Add the job of a row to the batch, or else record an outcome. Eager mode has no batches."""
        try:
            loaded = self._load(row)
            if batch is None:
                self._start_eagerly(loaded)
                outcomes[row.id] = None
                return
            function = self._function(loaded)
            if self.data_only:
                function = dataclasses.replace(function, _data_only=True)
            if loaded.json_text:
                function._add_encoded(batch, JsonArguments(loaded.json_text))
            else:
                function._add(batch, *loaded.arguments)
            _adapt(batch.waiting[-1], loaded, outcomes)
        except (Unavailable, OutcomeUnknown):
            raise
        except Exception as error:  # noqa: BLE001  loading the arguments may raise anything
            outcomes[row.id] = error

    def _function(self, loaded: _Loaded) -> NamedFunction:
        if loaded.target != CELERY_TARGET:
            return NamedFunction(self.client, loaded.row.task, loaded.options, loaded.target, _is_prepared=True)
        from tiflow.outbox import celery_messages

        (message,), _ = loaded.arguments
        return celery_messages.function_for(self.client, loaded.row, message, loaded.options)

    def _load(self, row: Row) -> _Loaded:
        call = verified_call(row, self.keys, data_only=self.data_only)
        if not self.allow_old:
            self._check_age(row, call)
        options = call.options | {"id": row.job_id}
        if call.start_at_ms:
            options["delay"] = datetime.fromtimestamp(call.start_at_ms / 1_000, UTC).isoformat()
        waited_ms = max(0, now_ms() - max(row.written_at_ms, call.start_at_ms))
        sent_at_ms = now_ms() if self.allow_old else int(row.sent_at_ms)  # in SQLite, a column can hold any type
        return _Loaded(row, call.target, options, call.load_arguments(), call.json_text(), waited_ms, sent_at_ms)

    def _check_age(self, row: Row, call: StoredCall) -> None:
        """Refuse a row whose job the cluster may have forgotten, such as an old row that was inserted again."""
        if now_ms() - row.written_at_ms < (call.keep_ms or default_keep_ms()):
            return
        with suppress(NotFound):
            self.client.job(names.qualified(row.job_id, names.project_in(row.task, ""))).info()
            raise AlreadyExists(
                f"job {row.job_id} already exists, and the row is older than its `keep`; if that job has made this "
                "call, delete the row, and otherwise delete the job and retry with allow_old=true"
            )
        raise InvalidArgument(
            "the row is older than the `keep` of its job, so the job may have run already; if so, delete the row, "
            "and otherwise retry with allow_old=true"
        )

    def _start_eagerly(self, loaded: _Loaded) -> None:
        task: Any = eager_tasks.pop(loaded.row.id, None) or pkgutil.resolve_name(loaded.target)
        args, kwargs = from_json(task.function, loaded.json_text) if loaded.json_text else loaded.arguments
        cast("Any", self.client._starter).start_prepared(task.options(**loaded.options), tuple(args), kwargs)


def _adapt(job: NewJob, loaded: _Loaded, outcomes: _Outcomes) -> None:
    """Record the answer to a job. Also detach the job from the running task, whose priority it would inherit."""
    request, row = job.request, loaded.row
    # The row is the idempotency key of its start, so the masters recognize a repeat even if the job was deleted.
    token = outbox_token(row.id)

    def detached_request(id: str, _batch_token: str, _batch_at_ms: int) -> Start:
        return replace(request(id, token, loaded.sent_at_ms), waiter=None, waited_ms=loaded.waited_ms)

    def record(answer: StartAnswer) -> bool:
        outcomes[row.id] = None
        if answer.refusal is not None:
            outcomes[row.id] = CLASSES.get(answer.refusal.kind, Internal)(answer.refusal.text)
        return False

    job.request, job.on_answer = detached_request, record
