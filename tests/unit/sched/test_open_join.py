"""The rules by which executors join without a token."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.entries import encode_entry
from tests.unit.sched.support import START_MS, Cluster
from tiflow.errors import Unauthenticated
from tiflow.sched.state.commands import (
    FORMAT,
    AdmitExecutor,
    CloseJoining,
    DeleteSecret,
    Entry,
    OpenJoining,
    PutSecret,
    RevokeCertificates,
    SetFormat,
)
from tiflow.sched.state.model import JoinedExecutor, Secret

HOUR_MS = 3_600_000
OPEN = OpenJoining(START_MS + 100 * HOUR_MS)  #: from a master whose clock is far ahead
CLOSING = CloseJoining("closed"), PutSecret(Secret("default/s", "key", b"sealed"))


def new_cluster() -> Cluster:
    cluster = Cluster()
    cluster.apply(SetFormat(FORMAT))
    return cluster


def admit(name: str, host: str = "10.0.0.1", key: bytes = b"key") -> AdmitExecutor:
    return AdmitExecutor(JoinedExecutor(name, host, key))


@given(st.lists(st.sampled_from((OPEN, *CLOSING, DeleteSecret("default/s"))), max_size=6))
def test_no_order_of_commands_reopens_joining(commands: list):
    cluster = new_cluster()
    cluster.apply(OPEN)
    for command in commands:
        cluster.replies(command)

    (reply,) = cluster.replies(admit("e1"))

    assert isinstance(reply.error, Unauthenticated) == any(command in CLOSING for command in commands)


@pytest.mark.parametrize(("log_ms", "wall_ms"), [(HOUR_MS, 0), (0, HOUR_MS)])
def test_either_clock_ends_the_hour(log_ms: int, wall_ms: int):
    cluster = new_cluster()
    cluster.apply(OPEN)
    cluster.now_ms += HOUR_MS - 1
    cluster.apply(admit("e1"))

    (reply,) = cluster.machine.apply(encode_entry(Entry(START_MS + log_ms, START_MS + wall_ms, (admit("e2"),))))

    assert isinstance(reply.error, Unauthenticated)


def test_a_stranger_cannot_take_a_name_or_return_after_a_revocation():
    cluster = new_cluster()
    cluster.apply(OPEN)
    cluster.register("with-token")
    cluster.apply(RevokeCertificates("earlier"))
    cluster.replies(admit("e1"), admit("e2", "10.0.0.2"), RevokeCertificates("e2"))

    cluster.apply(admit("e1"))  # a repeated request
    for command in (admit("e1", key=b"other"), admit("with-token"), admit("earlier"), admit("e3", "10.0.0.2")):
        with pytest.raises(Unauthenticated):
            cluster.apply(command)
    assert [one.name for one in cluster.state.access.open_join.executors] == ["e1", "e2"]


def test_strangers_cannot_fill_the_state():
    cluster = new_cluster()
    cluster.apply(OPEN)

    cluster.limit(open_join_executors_max=3)

    replies = cluster.replies(*(admit(f"e{number}") for number in range(4)))

    assert [reply.error is None for reply in replies[-2:]] == [True, False]
