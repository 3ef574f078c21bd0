"""The app that bound.py deploys in each project. It replaces MARK, so that all data names its project."""

import os
import secrets

import tiflow

CODE = "MARK-code"


@tiflow.task
def produce(text: str) -> str:
    """Return a large result, which is different if the task runs again."""
    print(f"{CODE}-log", flush=True)
    return f"{secrets.token_hex(8)} {text}-result {os.environ['PASSWORD'][::-1]} {secrets.token_hex(1 << 20)}"


@tiflow.task
def remember(text: str) -> str:
    return text


@tiflow.workflow
def flow(text: str) -> bool:
    """Return whether the large result of a step is still the same after a signal."""
    large = produce(text)
    before = remember(large[:16])
    tiflow.signal("go").result()
    return large.startswith(before)
