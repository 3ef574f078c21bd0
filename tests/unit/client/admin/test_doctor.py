"""What `tiflow doctor` says about the connection, the credentials and the clock of its own client."""

import pytest
from msgspec.structs import replace

from tests.unit.views.overviews import HEALTHY as OVERVIEW
from tiflow.client.admin.doctor.connection import client_alerts
from tiflow.client.admin.doctor.facts import Contact, Facts
from tiflow.views.records import MasterInfo

NOW_MS = 1_800_000_000_000
M1, M2 = MasterInfo("m1", "a:1", "c1", "leader"), MasterInfo("m2", "b:1", "c1", "follower")
A, B, LOST_B = Contact("a:1", M1, 0), Contact("b:1", M2, 0), Contact("b:1", error="refused")
HEALTHY = Facts(NOW_MS, contacts=(A, B), overview=replace(OVERVIEW, masters=(M1, M2)))
WITHOUT_M2 = replace(OVERVIEW, masters=(M1, replace(M2, role="unreachable")))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ""),
        ({"contacts": (LOST_B,), "overview": None}, "critical connection cannot reach master b:1: refused; start"),
        ({"contacts": (A, LOST_B)}, "warning connection cannot reach master b:1: refused; correct the address"),
        ({"contacts": (A, LOST_B), "overview": WITHOUT_M2}, ""),
        ({"contacts": (A, replace(B, own=replace(M2, cluster_id="c2")))}, "critical connection a:1 and b:1 belong"),
        ({"contacts": (replace(LOST_B, is_refused=True),)}, "critical credentials refused by master b:1"),
        ({"certificate_due_ms": NOW_MS + 9}, "warning credentials the certificate of this client"),
        ({"certificate_due_ms": NOW_MS - 9}, "critical credentials the certificate of this client"),
        ({"contacts": (replace(A, clock_ms=-90_000),)}, "critical clock the clock of this client"),
        ({"contacts": (replace(A, clock_ms=-90_000), B)}, ""),
    ],
)
def test_each_problem_of_the_client_is_one_alert(changes: dict[str, object], expected: str):
    alerts = client_alerts(replace(HEALTHY, **changes))

    assert [f"{one.level} {one.topic} {one.text}"[: len(expected)] for one in alerts] == [expected] * bool(expected)
