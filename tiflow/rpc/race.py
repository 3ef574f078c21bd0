"""Asks several masters at once. This is for calls that any master can answer and that a person is waiting for."""

import queue
import time
from collections.abc import Callable
from math import inf
from typing import Any, TypeVar

from tiflow.errors import Unavailable
from tiflow.rpc.api import codec
from tiflow.rpc.api.request import Request
from tiflow.rpc.status import CallError, from_rpc_error
from tiflow.rpc.to_masters import ATTEMPT_S_MAX, MasterChannel

Reply = TypeVar("Reply")

HEAD_START_S = 0.15  #: time after which the other masters are asked, too
BETTER_S = 0.3  #: how long to wait for a good reply after receiving a poor one
LAST_TRY_S = 0.1


def race(
    masters: MasterChannel, request: Request[Reply], is_good: Callable[[Reply], bool], timeout_s: float = inf
) -> Reply:
    """Like `MasterChannel.call`, but a master that hangs costs almost no time.

    Return the first reply that satisfies `is_good`, because a master that is cut off knows less than the others. If
    no reply is good, return the first reply. The master that sent the returned reply becomes the preferred master.
    """
    kind, data = type(request), codec.encode_request(request)
    first = masters.preferred
    waiting = list(dict.fromkeys((first, *masters.addresses)))
    calls: dict[str, Any] = {}
    done: queue.Queue[str] = queue.Queue()
    replies: list[tuple[str, Reply]] = []
    timeout_s = min(timeout_s, masters.timeout_s)
    limit_s, until_s = min(timeout_s, ATTEMPT_S_MAX), time.monotonic() + timeout_s
    try:
        while waiting or calls:
            to_ask = [first] if first in waiting else waiting.copy()
            for address in to_ask:
                waiting.remove(address)
                method = masters.channel(address).unary_unary(codec.path(kind))
                calls[address] = method.future(data, timeout=limit_s, metadata=masters.metadata(address))
                calls[address].add_done_callback(lambda _, address=address: done.put(address))
            wait_s = HEAD_START_S
            if not waiting:
                wait_s = max(0.0, until_s - time.monotonic())
            try:
                address = done.get(timeout=wait_s)
                reply = codec.decode_reply(kind, calls.pop(address).result())
            except queue.Empty:
                if not waiting:
                    break
            except CallError as failure:
                if not replies and not isinstance(from_rpc_error(failure, write=False), Unavailable):
                    masters.preferred = address  # `call` raises this error, unless it finds a new token
                    break
            else:
                if is_good(reply):
                    replies = [(address, reply)]
                    break
                replies.append((address, reply))
                until_s = min(until_s, time.monotonic() + BETTER_S)
    finally:
        for call in calls.values():
            call.cancel()
    if not replies:  # `call` waits for masters that are starting, and explains why none answers
        return masters.call(request, timeout_s=max(LAST_TRY_S, until_s - time.monotonic()))
    masters.preferred, reply = replies[0]
    return reply
