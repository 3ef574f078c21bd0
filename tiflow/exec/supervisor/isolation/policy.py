"""Probes the kernel for the restrictions that the sandbox adds to Unix permissions."""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

from tiflow.exec.linux import recipes, syscalls
from tiflow.exec.supervisor.isolation import landlock, seccomp


class Policy(NamedTuple):
    """How tasks are restricted. It is passed to the supervisor as JSON."""

    is_on: bool = False
    changes_user: bool = False  #: whether tasks run as other users than their executor
    landlock: int = 0  #: the version to use; 0: none
    seccomp: bool = False
    hidden: Collection[str] = ()  #: the paths that Landlock closes; they are absolute, and contain no links

    @property
    def stops_signals(self) -> bool:
        """Whether tasks cannot signal their executor, even without seccomp."""
        return self.changes_user or self.landlock >= landlock.ABI_SIGNALS


def measure() -> Policy:
    """Return a policy with the mechanisms that work in a child. This process must have a single thread."""

    def with_landlock() -> None:
        recipes.follow([landlock.restriction(landlock.ruleset(version))])

    def with_seccomp() -> None:
        recipes.follow([seccomp.refusal(seccomp.DANGEROUS)])

    version = landlock.abi()
    if version < landlock.ABI_MIN or not works(with_landlock):
        version = 0
    return Policy(is_on=True, landlock=version, seccomp=works(with_seccomp))


def works(attempt: Callable[[], object]) -> bool:
    """Return whether `attempt` raises no OSError in a child. This process must have a single thread."""
    child = os.fork()
    if child == 0:
        try:
            with suppress(OSError):
                os.setsid()
                recipes.follow([syscalls.NO_NEW_PRIVILEGES])
                attempt()
                os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(child, 0)[1] == 0
