"""The outbox of a Django project. It has a table in each database that TIFLOW_OUTBOX_DATABASES lists."""

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from msgspec.structs import asdict

from tiflow.django.outbox.models import OutboxRow
from tiflow.outbox.relay import Relay, deliver_eagerly
from tiflow.outbox.rows import DEFAULT_NAME, PAGE_ROWS, Keys, OpenTable, Row, verified_call
from tiflow.outbox.sweeper import BaseOutbox
from tiflow.outbox.writing import find_obstacle, is_eager, new_row
from tiflow.python.runner import Arguments, Function
from tiflow.spec.deployed.apps import APP_VARIABLE

if TYPE_CHECKING:
    from tiflow.client.client import Client


class DjangoOutbox(BaseOutbox):
    _name = DEFAULT_NAME

    def __init__(self) -> None:
        self._relays: dict[str, Relay] = {}
        self._chosen_data_only = apps.get_app_config("tiflow_outbox").data_only

    def find_obstacle(self, connection: Any, task: Function, queue_options: Collection[str]) -> str:
        """Return why a call cannot be written in the transaction of a connection, or "" if it can."""
        if connection is not None and connection.alias not in aliases():
            return missing_table(connection.alias)
        if not os.environ.get(APP_VARIABLE) and not is_eager():
            return f"the outbox starts only deployed functions; set {APP_VARIABLE}"
        return find_obstacle(task, queue_options)

    def write(
        self, connection: Any, id: str, task: Function, arguments: Arguments, on_written: Callable[[], object]
    ) -> None:
        """Write a call in the transaction of a connection, or with None in a new transaction."""
        alias = aliases()[0] if connection is None else connection.alias
        self.insert(alias, new_row(id, task, *arguments, self._keys(), data_only=self._data_only), on_written)

    def insert(
        self, alias: str, row: Row, on_written: Callable[[], object] = lambda: None, client: "Client | None" = None
    ) -> None:
        """Insert a row, and deliver it after the commit. See `Relay.add` for the client."""
        with transaction.atomic(using=alias, savepoint=False):
            OutboxRow.objects.using(alias).bulk_create([OutboxRow(**asdict(row))])  # unlike `save`, sends no signals
            on_written()
            transaction.on_commit(partial(self._deliver, alias, row.id, client), using=alias)

    def find(self, id: str) -> tuple[dict[str, Any], Arguments] | None:
        """Return the options and the arguments of a row, or None. Raises InvalidArgument for a bad signature."""
        if not id.isalnum():  # it may come from a URL, and PostgreSQL refuses some characters
            return None
        for alias in aliases():
            for row in _Table(alias).read([id]):
                call = verified_call(row, self._keys(), data_only=self._data_only)
                return call.options, call.load_arguments()
        return None

    def _deliver(self, alias: str, id: str, client: "Client | None") -> None:
        if is_eager():
            deliver_eagerly(_Table(alias), [id], self._keys())
            return
        if alias not in self._relays:
            relay = Relay(self._name, partial(_open_table, alias), self._keys, lambda: self._data_only)
            self._relays.setdefault(alias, relay)
        self._relays[alias].add([id], client)

    def _keys(self) -> Keys:
        return [
            settings.SECRET_KEY,
            *filter(None, settings.SECRET_KEY_FALLBACKS),
        ]  # an empty key is no secret

    def _tables(self) -> Sequence[OpenTable]:
        return [partial(_open_table, alias) for alias in aliases()]


def missing_table(alias: str) -> str:
    return f"the database {alias!r} has no outbox; add it to TIFLOW_OUTBOX_DATABASES"


def aliases() -> Sequence[str]:
    return list(getattr(settings, "TIFLOW_OUTBOX_DATABASES", [DEFAULT_DB_ALIAS]))


@contextmanager
def _open_table(alias: str) -> Iterator["_Table"]:
    try:
        transaction.set_autocommit(True, using=alias)  # the settings may have turned it off
        yield _Table(alias)
    finally:
        connections[alias].close()


class _Table:
    """See `tiflow.outbox.rows.Table`. It uses the connection of the current thread."""

    def __init__(self, alias: str) -> None:
        self._alias = alias

    def read(self, ids: Sequence[str]) -> list[Row]:
        return self._select(id__in=ids)

    def read_page(self, after_id: str, due_at_ms: int) -> list[Row]:
        return self._select(id__gt=after_id, retry_at_ms__lte=due_at_ms)

    def delete(self, ids: Sequence[str]) -> None:
        self._change(f"DELETE FROM {DEFAULT_NAME} WHERE id = %s", [(id,) for id in ids])

    def begin_sends(self, ids: Sequence[str], at_ms: int) -> None:
        # The order matters, because in MySQL an assignment sees the results of the assignments before it.
        values = "sent_at_ms = CASE WHEN open_sends = 0 THEN %s ELSE sent_at_ms END, open_sends = open_sends + 1"
        self._change(f"UPDATE {DEFAULT_NAME} SET {values} WHERE id = %s", [(at_ms, id) for id in ids])

    def cancel_sends(self, ids: Sequence[str]) -> None:
        self._change(f"UPDATE {DEFAULT_NAME} SET open_sends = open_sends - 1 WHERE id = %s", [(id,) for id in ids])

    def save_errors(self, rows: Sequence[Row]) -> None:
        values = [(row.error, row.retry_at_ms, row.id) for row in rows]
        self._change(f"UPDATE {DEFAULT_NAME} SET error = %s, retry_at_ms = %s WHERE id = %s", values)

    def _select(self, **conditions: Any) -> list[Row]:
        found = OutboxRow.objects.using(self._alias).filter(**conditions).order_by("id")
        return [Row(**columns) for columns in found.values()[:PAGE_ROWS]]

    def _change(self, statement: str, values: Sequence[tuple[Any, ...]]) -> None:
        with transaction.atomic(using=self._alias), connections[self._alias].cursor() as cursor:
            cursor.executemany(statement, values)


outbox = DjangoOutbox()
