"""The cluster under attack, as the attacker sees it."""

import socket
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import grpc

from tests.support.cluster import SLOWDOWN, Cluster
from tests.support.principals import named
from tests.system.security import probe
from tiflow.rpc.api import codec
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.api.request import Request
from tiflow.security import certificates
from tiflow.security.tls import Tls, open_channel

STEP_S_MAX = 0.02 * SLOWDOWN
TIMEOUT_S = 20 * SLOWDOWN
HOST = "127.0.0.2"  #: source of the attacker's plain connections


class Target:
    """`stack` closes the connections of an attack when it ends."""

    def __init__(self, cluster: Cluster, tls: Tls, stack: ExitStack) -> None:
        self.cluster = cluster
        self.leader = cluster.wait_leader()
        self.follower = next(name for name in cluster.masters if name != self.leader)
        self._stack = stack
        master = Tls(*certificates.issue(cluster.certificates, named("m9"), ["127.0.0.1"], days=1))
        self._channels = {
            (name, is_user): stack.enter_context(open_channel(address, own, [("grpc.enable_http_proxy", 0)]))
            for name, address in cluster.addresses.items()
            for is_user, own in ((True, tls), (False, master))
        }

    def send(self, path: str, *messages: bytes, to: str = "") -> str:
        """Call a method of any kind, by default on the leader. Return the error, or "accepted". Methods that
        are not for users are called with the certificate of a master."""
        kind = METHODS.get(path.rpartition("/")[2].removesuffix(codec.METHOD_SUFFIX))
        is_user = kind is not None and bool(kind.right.role)
        try:
            list(self._channels[to or self.leader, is_user].stream_stream(path)(iter(messages), timeout=TIMEOUT_S))
        except grpc.RpcError as error:
            return f"{error.code().name}: {error.details()}"
        return "accepted"

    def ask(self, request: Request[Any], to: str = "") -> str:
        return self.send(codec.path(type(request)), codec.encode(request), to=to)

    def connect(self, port: int) -> socket.socket:
        return self._stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S, (HOST, 0)))

    def check_answer(self, attack: Callable[[], str], answer: str) -> None:
        assert answer in attack()

    def check_steps(self, attack: Callable[[], str], answer: str) -> None:
        """Check the answer to an attack, and that it occupies no event loop for long. It is repeated if it does,
        because a garbage collection can prolong any step."""
        steps_s: list[float] = []
        while not steps_s or steps_s[-1] > STEP_S_MAX:
            assert len(steps_s) < 3, f"the longest steps of an event loop took {steps_s} s"
            self._longest_step_s()
            self.check_answer(attack, answer)
            self.cluster.status()  # all masters have finished their steps
            steps_s.append(self._longest_step_s())
        print(f"longest step: {steps_s[-1] * 1_000:.0f} ms")

    def _longest_step_s(self) -> float:
        return max(probe.take(self.cluster.directory / f"{name}.step") for name in self.cluster.masters)
