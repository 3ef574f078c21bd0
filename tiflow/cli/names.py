"""The types of arguments that name things in the cluster. The shell completes them."""

import click


class Name(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.5
    def __init__(self, kind: str) -> None:
        self.name = kind


JOB, SCHEDULE, PROJECT, EXECUTOR = Name("job"), Name("schedule"), Name("project"), Name("executor")
MASTER, TOKEN, SECRET, CONTEXT = Name("master"), Name("token"), Name("secret"), Name("context")
