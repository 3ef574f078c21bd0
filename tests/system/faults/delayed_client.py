"""A client that fetches large results late, so that a test can lose them first."""

import threading

from tests.support.cluster import SLOWDOWN, Cluster


class DelayedClient:
    """A client that does not fetch large results before `may_fetch` is set."""

    def __init__(self, cluster: Cluster) -> None:
        self.client = cluster.client()
        self.may_fetch = threading.Event()
        fetch = self.client.services.executors.fetch

        def delayed(*args: object) -> bytes:
            assert self.may_fetch.wait(60 * SLOWDOWN)
            return fetch(*args)  # type: ignore[arg-type]

        self.client.services.executors.fetch = delayed  # type: ignore[method-assign,assignment]
