"""Explains a `result_backend` that has followed `broker_url` to tiflow. Celery finds it by an entry point."""

from typing import Never

from celery.exceptions import ImproperlyConfigured

REFUSAL = (
    "result_backend = tiflow:// is not supported, because tiflow replaces only the broker; if your settings copy "
    "broker_url, set result_backend to its old URL"
)


def refuse(**_: object) -> Never:
    """Celery calls this in place of the class of a backend."""
    raise ImproperlyConfigured(REFUSAL)
