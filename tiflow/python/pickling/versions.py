"""Pickles need the same minor version of Python on both sides, so executors advertise theirs as a label."""

import sys

from tiflow.spec.model import Python, Selector, Work

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
LABEL = "python"


def fitting(work: Work) -> tuple[Selector, ...]:
    """Return selectors for the executors that can load the pickles of a task, if it has any."""
    if isinstance(work, Python) and work.python:
        return (Selector(LABEL, values=(work.python,)),)
    return ()
