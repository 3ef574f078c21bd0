"""Django's tasks API: from the backport django-tasks if the project has installed that app, or else from Django 6."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured


def _package() -> str:
    is_installed = any(app.partition(".")[0] == "django_tasks" for app in settings.INSTALLED_APPS)
    if not is_installed and find_spec("django.tasks"):
        return "django.tasks"
    if not find_spec("django_tasks"):
        raise ImproperlyConfigured("tiflow.django.Backend needs Django 6, or the package django-tasks")
    return "django_tasks"


_name = _package()
_base: Any = import_module(f"{_name}.base")
_exceptions: Any = import_module(f"{_name}.exceptions")
_json: Any = import_module("django_tasks.utils" if _name == "django_tasks" else "django.utils.json")

signals: Any = import_module(f"{_name}.signals")
BaseTaskBackend: Any = import_module(f"{_name}.backends.base").BaseTaskBackend
Task, TaskContext, TaskError = _base.Task, _base.TaskContext, _base.TaskError
TaskResult, TaskResultStatus = _base.TaskResult, _base.TaskResultStatus
InvalidTask = getattr(_exceptions, "InvalidTask", None) or _exceptions.InvalidTaskError
TaskResultDoesNotExist = _exceptions.TaskResultDoesNotExist
normalize_json = _json.normalize_json
