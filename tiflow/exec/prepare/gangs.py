"""Lets the members of a gang wait until all their executors are ready, and tells them where rank 0 listens."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from tiflow.errors import NoSpace, OutcomeUnknown, Unavailable
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.context import ExecutorContext
from tiflow.exec.prepare.step import doing
from tiflow.rpc.api.executors import JoinGang
from tiflow.spec.gangs import PORTS, gang_variables

PAUSE_S = 0.1  #: between two requests to the leader, or two calls of `secure`
PORTS_TRIED_MAX = 1_000


class Gangs:
    """Lets a gang's members wait for each other. This must be the last step of preparing, as the others then start.

    `secure` returns whether the members with a given fence have their slots and GPUs, and could start at once."""

    def __init__(self, context: ExecutorContext, secure: Callable[[int], bool]) -> None:
        self._context = context
        self._secure = secure
        self._claims: dict[int, socket.socket] = {}  #: by fence; see `_claim_port`

    async def prepare(self, assignment: Assignment) -> Assignment:
        """Return the assignment with the variables of its gang. Raises OSError if no port is free."""
        if not assignment.spec.gang:
            return assignment
        with doing("makes room for its members of the gang"):
            while not self._secure(assignment.fence):  # noqa: ASYNC110  rare, and many events can end the wait
                await asyncio.sleep(PAUSE_S)
        port = 0
        if assignment.start == 0:
            port = self._claim_port(assignment.fence)
        with doing("waits for the other executors of the gang"):
            host, port = await self._join(JoinGang(assignment.fence, port))
        variables = gang_variables(assignment.spec.count, host, port)
        # a process keeps the connections and the rank of its first round
        spec = replace(assignment.spec, recycle_after=1)
        return replace(assignment, spec=spec, variables=assignment.variables | variables)

    def release(self, fence: int) -> None:
        """Release the port of a lease that has ended."""
        if fence in self._claims:
            self._claims.pop(fence).close()

    async def _join(self, request: JoinGang) -> tuple[str, int]:
        """Poll the leader until the gang starts, and return rank 0's address. A revoked lease cancels the wait."""
        while True:
            with suppress(Unavailable, OutcomeUnknown, NoSpace):
                address = await self._context.masters.call(request)
                if address:
                    return address
            await asyncio.sleep(PAUSE_S)

    def _claim_port(self, fence: int) -> int:
        """Return a free port. Fences always grow, so each round tries another port first.

        Rank 0 may listen much later. Until then, a name in the abstract namespace of Unix sockets keeps all executors
        of this machine from choosing the same port. The kernel removes the name when this process dies.
        """
        for number in range(fence, fence + PORTS_TRIED_MAX):
            port = PORTS[number % len(PORTS)]
            claim = socket.socket(socket.AF_UNIX)
            try:
                claim.bind(f"\0tiflow-gang-{port}")
                _try_to_bind(port)
            except OSError:
                claim.close()
                continue
            self._claims[fence] = claim
            return port
        raise OSError(f"found no free port for rank 0 between {PORTS[0]} and {PORTS[-1]}")


def _try_to_bind(port: int) -> None:
    """Raise OSError if a port is in use at any address of this machine."""
    if socket.has_dualstack_ipv6():
        socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True).close()
    else:
        socket.create_server(("", port)).close()
