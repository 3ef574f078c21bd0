"""The system checks of the outbox."""

from typing import Any

from django.core import checks
from django.db import connections

from tiflow.django.outbox.databases import aliases


def check_sqlite(**_: object) -> list[Any]:
    """By default, SQLite does not let a transaction that has read wait for another writer, such as the relay."""
    found = []
    for alias in aliases():
        if alias not in connections or connections[alias].vendor != "sqlite":
            continue
        mode = connections[alias].settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED"
        if mode.upper() == "DEFERRED":
            text = (
                f"The outbox writes to the SQLite database {alias!r} in the background, so requests can fail with "
                '"database is locked".'
            )
            hint = f'Add "transaction_mode": "IMMEDIATE" to DATABASES["{alias}"]["OPTIONS"].'
            found.append(checks.Warning(text, hint=hint, id="tiflow_outbox.W001"))
    return found
