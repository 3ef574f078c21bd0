"""The alerts of `tiflow status`, and how it shows many of them."""

import pytest
from msgspec.structs import replace

from tests.unit.views.overviews import HEALTHY, MASTERS, NOBODY
from tiflow.cli.admin import status
from tiflow.views.alerts import alerts_of
from tiflow.views.overview import Problem, SimilarFailures
from tiflow.views.records import HoldInfo, MasterInfo, MetadataInfo

MANY = SimilarFailures("", "default", "a/f", "", "why", 0, count=7, is_lower_bound=True)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"masters": (*MASTERS[:4], MasterInfo("m4", role="unreachable"))}, "needs 3 of m0, m1, m2, m3"),
        ({"masters": (*MASTERS[:4], replace(MASTERS[4], term=1))}, "critical no leader"),
        ({"masters": (*MASTERS[:4], replace(MASTERS[4], certificate_due_ms=0))}, "is valid only until 1970-01-01"),
        ({"stale": True}, "critical the leader does not answer"),
        ({"executors": NOBODY}, "warning no executor is alive tiflow executor --join h0:1,"),
        ({"executors": NOBODY | {"drained": 1}, "tasks_waiting": 3}, "critical all executors are drained"),
        ({"unhealthy_executors": 1}, "warning all executors are unhealthy or drained tiflow executor list"),
        ({"problems": (Problem("job", "j", "failed", "why", similar=MANY),)}, "at least 7 jobs of a/f failed: why"),
        ({"metadata": MetadataInfo("unavailable", error="refused")}, "warning the metadata database is down"),
        ({"metadata": MetadataInfo("available", behind=5, lag_s=61)}, "warning the metadata database has a backlog"),
        ({"metadata": MetadataInfo("available", behind=10_001)}, "has a backlog of 10,001 changes"),
        ({"metadata": MetadataInfo("available", refused=1)}, "has rejected 1 of the jobs"),
        ({"metadata": MetadataInfo(archive_error="disk full")}, "warning the archive of the leader has an error"),
        (
            {"metadata": MetadataInfo(ids_kept_ms=5_000)},
            "warning the archive is full, so jobs with chosen ids expire",
        ),
        ({"metadata": MetadataInfo(backup_error="no space")}, "warning the last backup failed: no space"),
        ({"format": 4}, "info upgrade to format 5, not finalized tiflow cluster finalize-upgrade"),
        ({"hold": HoldInfo(9, unconfirmed=("e1",))}, "9 s without a leader; not confirmed by e1"),
        ({"versions": {"2.0": 1, "1.0": 7}}, "masters (2.0): 7 on 1.0"),
        ({"problems": (Problem("schedule", "s", "blocked", "why"),)}, "s cannot start: why tiflow schedule get s"),
    ],
)
def test_each_trouble_has_one_alert(changes: dict, expected: str):
    assert alerts_of(HEALTHY) == ()
    (alert,) = alerts_of(replace(HEALTHY, **changes))
    assert expected in f"{alert.level} {alert.text} {alert.command}"


def test_many_alerts_of_one_topic_do_not_hide_another(capsys: pytest.CaptureFixture[str]):
    problems = (*(Problem("executor", f"e{at}", "gone", "") for at in range(9)), Problem("job", "j", "failed", ""))

    status.print_alerts(alerts_of(replace(HEALTHY, problems=problems)), is_complete=False)

    output = capsys.readouterr().out
    assert "tiflow job get j\n  and 4 more: tiflow status -o wide" in output


def test_a_single_master_that_serves_other_machines_needs_no_attention():
    assert alerts_of(replace(HEALTHY, masters=(replace(MASTERS[0], address="10.0.0.10:10240"),))) == ()
