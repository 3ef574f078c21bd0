from importlib import import_module
from importlib.util import find_spec

from django.apps import AppConfig
from django.core import checks


class OutboxConfig(AppConfig):  # type: ignore[misc]
    default = True
    data_only: bool | None = None  #: see `BaseOutbox._data_only`
    name = "tiflow.django.outbox"
    label = "tiflow_outbox"
    verbose_name = "tiflow outbox"

    def ready(self) -> None:
        import_module("tiflow.django.outbox.databases")  # a deploy looks for outboxes in the imported modules

        from tiflow.django.outbox.checks import check_sqlite

        checks.register(check_sqlite)
        if _has_celery():
            from tiflow.django.outbox import celery_tasks

            celery_tasks.install()


class DataOnly(OutboxConfig):
    """Like the default, but also in stored versions whose rules would allow pickles."""

    default = False
    data_only = True


class WithPickles(OutboxConfig):
    """An outbox whose rows can hold any value. Everyone who has SECRET_KEY can then run any code in the app."""

    default = False
    data_only = False


def _has_celery() -> bool:
    """The project may import Celery only later. Its `delay_on_commit` is new in version 5.4."""
    try:
        return find_spec("celery.contrib.django.task") is not None
    except ImportError:
        return False
