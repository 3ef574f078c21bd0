"""The rows, with one module for each interface."""

from bench.breadth.rows import celery, cli, dashboard, outbox, python, rest, workflow  # noqa: F401  they add rows
from bench.breadth.trial import ROWS

__all__ = ["ROWS"]
