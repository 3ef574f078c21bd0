"""The state machine of a master, which tells the other parts what each log entry has changed."""

from collections.abc import Callable
from typing import TypeAlias

import structlog

from tiflow.sched import machine
from tiflow.sched.machine import Applied
from tiflow.sched.state.cluster import Bounds
from tiflow.sched.state.state import State

Listener: TypeAlias = Callable[[Applied], None]

log = structlog.get_logger()


class ReplicaMachine(machine.Machine):
    """The machine of the scheduler, with callbacks.

    Attributes:
        listeners: They receive the changes of each entry, after the changes are stored. A listener that raises an
            exception does not stop the master, because the same entry would stop the other masters too.
        cluster_listeners: Like `listeners`, but only for the entries that change the cluster's row. These include all
            entries that change the archive.
        on_restored: They run after a snapshot has replaced the state.
    """

    def __init__(self, bounds: Bounds | None = None) -> None:
        super().__init__(bounds)
        self.listeners: list[Listener] = []
        self.cluster_listeners: list[Listener] = []
        self.on_restored: list[Callable[[], None]] = []

    def apply(self, data: bytes) -> Applied | None:
        applied = super().apply(data)
        if applied is None:
            return None
        for bug in applied.bugs:
            log.error("index_rebuilt", throttle="index", exc_info=bug)
        listeners = self.listeners
        if "cluster" in applied.changes:
            listeners = self.cluster_listeners + listeners
        for listener in listeners:
            try:
                listener(applied)
            except Exception:
                log.exception("listener_failed", throttle=repr(listener), revision=self.state.revision)
        return applied

    def _replace_state(self, state: State) -> None:
        super()._replace_state(state)
        for callback in self.on_restored:
            callback()
