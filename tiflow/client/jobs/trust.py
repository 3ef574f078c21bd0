"""Chooses how a reader loads the values of a job. See decisions/pickles.md.

The masters compare the reader with the job's author. Their answer must not be older than the value, because a retry
or an upgrade can give the job a lesser author.
"""

import pickle
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, TypeVar

from tiflow.base.arguments import check_type
from tiflow.client.cluster.services import AnyClient
from tiflow.errors import FailedPrecondition
from tiflow.python.encoding import NoJson, decode_plain
from tiflow.rpc.api.jobs import NO_ROWS, WatchJob
from tiflow.rpc.pending import Waiting, take

T = TypeVar("T")
_SMALL_BYTES = 16_384


def chosen(client: AnyClient, pickles: bool | None) -> bool | None:
    """Return the argument of a method, or else the argument of `connect`. None leaves the choice to the masters."""
    if pickles is None:
        return client.services.pickles
    check_type("pickles", pickles, bool | None)
    return pickles


def loads_listed(data: bytes, *args: Any, **options: Any) -> Any:
    from tiflow.python import allow_list  # plain values and trusted authors do not need it

    return allow_list.loads(data, *args, **options)


def decode(encoded: bytes, pickles: bool | None, has_lesser_author: bool) -> Any:
    """Return the value of an encoded outcome, or raise its exception."""
    if not encoded:
        return None
    if pickles is False:
        try:
            return decode_plain(encoded)
        except NoJson as error:
            raise FailedPrecondition(f"the value has no JSON copy: {error}; leave out pickles=False") from None
    from tiflow.python.calls import (
        decode as decode_outcome,
    )  # most commands do not need it, and `Deferred` costs a call

    return decode_outcome(encoded, loads_listed if has_lesser_author and not pickles else pickle.loads)


def load_or_ask(
    client: AnyClient, id: str, uid: int, pickles: bool | None, load: Callable[[bool], T], size_bytes: int
) -> Waiting[T]:
    """Return `load(has_lesser_author)` for a reply that does not say whether the job has a lesser author. The masters
    are asked only if the allow-list is not enough, or if it would take longer than they do."""
    if pickles is not None:
        return load(not pickles)
    if size_bytes <= _SMALL_BYTES:
        with suppress(Exception):
            return load(True)
    updates = client.services.masters.streaming(lambda: WatchJob(id, uid, NO_ROWS))
    with closing(updates):
        update = yield from take(updates)
    return load(update is None or update.has_lesser_author)
