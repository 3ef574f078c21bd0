"""Django integration: a backend for Django's tasks API, and a way to start calls when a transaction commits.

The backend needs Django 6, or Django 5.2 with the package django-tasks::

    TASKS = {"default": {"BACKEND": "tiflow.django.Backend"}}

Database connections need no setup: worker processes close them between calls as Django does between requests.
"""

# tasks_api     the classes of Django 6 or of the backport
# backend       `Backend`, which turns each Django task into a tiflow task, and reads jobs as task results
# commit        `start_on_commit`
# outbox        the optional Django app with which both write their calls in the transaction
#
# The middleware for database connections is in `tiflow.exec.worker.surroundings.django_middleware`.

from typing import TYPE_CHECKING, Any

from tiflow.django.commit import start_on_commit

if TYPE_CHECKING:
    from tiflow.django.backend import Backend, options

__all__ = ["Backend", "options", "start_on_commit"]

if not TYPE_CHECKING:  # `start_on_commit` also works without the tasks API

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module 'tiflow.django' has no attribute {name!r}")
        from tiflow.django import backend

        return getattr(backend, name)
