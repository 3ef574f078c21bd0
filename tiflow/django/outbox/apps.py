from importlib import import_module

from django.apps import AppConfig


class OutboxConfig(AppConfig):  # type: ignore[misc]
    name = "tiflow.django.outbox"
    label = "tiflow_outbox"
    verbose_name = "tiflow outbox"

    def ready(self) -> None:
        import_module("tiflow.django.outbox.databases")  # a deploy looks for outboxes in the imported modules
