"""A leader without I/O, to which clients can submit calls."""

from collections import Counter
from typing import Any

from msgspec import msgpack

from tests.unit.sched.support import Cluster
from tiflow.master.leader.clients.registry import Clients
from tiflow.master.translation import payloads
from tiflow.master.translation.outcomes import encode_result
from tiflow.python.encoding import call_parts
from tiflow.sched.state.calls import Kind
from tiflow.security.principal import SUBMITTER, USER, Principal
from tiflow.spec.data.items import items_slice

ADA = Principal(USER, "ada", SUBMITTER)


class Masters(Cluster):
    """The scheduler with the leader's registry of clients."""

    def __init__(self, **bounds: Any) -> None:
        super().__init__(**bounds)
        self.ran = Counter[bytes]()  #: by the arguments of a call, how often it has succeeded
        self._watch()

    def _watch(self) -> None:
        self.clients = Clients(self.state, lambda: self.now_ms / 1_000)
        apply = type(self.machine).apply

        def apply_and_tell(entry: bytes) -> Any:
            applied = apply(self.machine, entry)
            self.clients.on_applied(applied)
            return applied

        self.machine.apply = apply_and_tell  # type: ignore[method-assign, assignment]

    def elect(self) -> None:
        super().elect()
        self._watch()

    def arguments_of(self, call: Any) -> list[bytes]:
        """Return what an executor would receive for the items of a lease."""
        first = call.position if call.kind is Kind.ITEMS else 0
        items = items_slice(payloads.arguments_of(self.state, call).items, first, first + call.count)
        return [call_parts(item.data)[2] for item in msgpack.decode(items)]

    def echo(self, call: Any) -> None:
        """Let the calls of a lease return their arguments."""
        left = [value for bit, value in enumerate(self.arguments_of(call)) if call.lease.left >> bit & 1]
        self.ran.update(left)
        self.commit(self.reporting(call, values=tuple(map(encode_result, left)), run_us=100))
