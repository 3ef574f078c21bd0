"""Installs the middleware that keeps the state of Django and Sentry from leaking between calls."""

import importlib
import sys
from collections.abc import Iterator
from contextlib import (
    contextmanager,
)

from tiflow.base.startup import if_imported
from tiflow.python import running
from tiflow.python.middleware import IncomingCall, Middleware, installed


class _SentryScopes(Middleware):
    """Gives each attempt its own user, tags, breadcrumbs and trace, which would otherwise stay in a warm process."""

    @contextmanager
    def around(self, attempt: IncomingCall) -> Iterator[None]:
        with if_imported("sentry_sdk", "isolation_scope")() as scope:
            scope.clear_breadcrumbs()
            scope.set_new_propagation_context()
            yield


def install_for_libraries() -> None:
    """Install the middleware for the libraries that this worker process has loaded, unless it is there already."""
    kinds = {type(middleware).__name__ for middleware in installed}
    if "django.db" in sys.modules and running.has_django() and "DatabaseConnections" not in kinds:
        importlib.import_module("tiflow.exec.worker.surroundings.django_middleware").install()
    if if_imported("sentry_sdk", "isolation_scope") and _SentryScopes.__name__ not in kinds:
        installed.insert(0, _SentryScopes())
