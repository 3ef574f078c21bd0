"""The order in which a client tries the routes to an executor or to a holder of blobs."""

from types import SimpleNamespace
from typing import Any

from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.routes import Router
from tiflow.spec.data.blobs import Route

EXECUTOR = Route("uid", "e:1")


class Network:
    """Replaces the channels of a client. Each probe finds the executor `uid`, or gets no answer if `uid` is empty."""

    addresses = ("a:1", "b:1")
    preferred = "b:1"

    def __init__(self, uid: str) -> None:
        self.uid = uid
        self.probes = 0

    def channel(self, *_: Any, **__: Any) -> Any:
        return SimpleNamespace(unary_unary=lambda path: SimpleNamespace(future=self._probe))

    def _probe(self, *_: Any, **__: Any) -> Any:
        self.probes += 1
        return SimpleNamespace(result=self._reply)

    def _reply(self, timeout_s: float) -> bytes:
        if not self.uid:
            raise TimeoutError
        return pb.IdentifyReply(uid=self.uid).SerializeToString()


def addresses(router: Router, target: Route = EXECUTOR) -> list[str]:
    return [route.address for route in router.routes(target, bytes)]


def test_a_direct_call_comes_first_and_is_probed_again_only_after_a_failure():
    network: Any = Network("uid")
    router = Router(network)

    assert addresses(router) == addresses(router) == ["e:1", "b:1", "a:1"]
    assert network.probes == 1
    network.uid = ""
    router.failed(EXECUTOR)
    assert addresses(router) == ["b:1", "a:1"]


def test_an_address_that_leads_to_another_executor_is_never_called():
    network: Any = Network("stranger")

    assert addresses(Router(network)) == ["b:1", "a:1"]


def test_an_executor_that_answers_late_is_called_after_all_relays_have_failed():
    network: Any = Network("")
    routes = Router(network).routes(EXECUTOR, bytes)

    assert next(routes).address == "b:1"
    network.uid = "uid"
    assert [route.address for route in routes] == ["a:1", "e:1"]


def test_a_master_is_called_directly_only_at_an_address_that_the_client_was_given():
    network: Any = Network("")
    router = Router(network)

    assert addresses(router, Route("a:1", "a:1")) == ["a:1", "b:1"]
    assert addresses(router, Route("inside:1", "inside:1")) == ["b:1", "a:1"]
    router.succeeded(Route("a:1", "a:1"))
    assert addresses(router, Route("inside:1", "inside:1")) == ["a:1", "b:1"]
    assert network.probes == 0
