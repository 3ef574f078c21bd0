"""Exceptions on their way from a call to a reader that knows only the id of the job."""

import threading
import traceback
import urllib.error
from email.message import Message

import pytest

from tests.support.calls import start, start_map
from tests.support.cluster import Cluster

pytestmark = pytest.mark.tier(2)


def test_exceptions_keep_their_type_attributes_cause_and_traceback(cluster: Cluster):
    client = cluster.client()

    class Declined(Exception):
        def __init__(self, code: int, *, hint: str) -> None:
            super().__init__(f"declined: {code}")
            self.hint, self.lock = hint, threading.Lock()

    def pay(how: str) -> None:
        if how == "library":
            raise urllib.error.HTTPError("http://shop", 402, "pay", Message(), open("/dev/null", "rb"))  # noqa: SIM115
        if how == "large":
            raise ValueError("x" * 100_000)
        raise RuntimeError("payment failed") from Declined(402, hint="other card")

    job = client.job(start_map(client, pay, ["library", "large", "cause"]).id)
    library, large, caused = job.results(return_exceptions=True)

    assert (type(library), library.code) == (urllib.error.HTTPError, 402)
    assert (type(large), len(str(large))) == (ValueError, 100_000)
    assert (type(caused.__cause__), caused.__cause__.hint) == (Declined, "other card")
    assert "in pay" in "".join(traceback.format_exception(caused))
    assert job.wait().failed == 3
    assert b"in pay" in b"".join(chunk.data for chunk in job.logs(2))
    with pytest.raises(ValueError, match="xxx"):  # the only task of a job keeps its exception on two machines
        start(client, pay, "large").result(timeout=60)


def test_retry_on_accepts_the_name_under_which_a_type_is_exported(cluster: Cluster):
    client = cluster.client()
    job = start_map(client, "json:loads", ["not JSON", 1], retries=1, backoff=0, retry_on="json:JSONDecodeError")

    results = [(type(one.exception).__name__, one.attempt) for one in job.results(details=True)]

    assert results == [("JSONDecodeError", 2), ("TypeError", 1)]
