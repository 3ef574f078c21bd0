"""When an upgrade is finalized automatically. tests/system/upgrade has the tests with a simulated next release."""

import pytest
from msgspec.structs import replace

import tiflow
from tests.unit.sched.support import Cluster
from tiflow.config.master import load_master
from tiflow.config.units import Duration
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched.actions.admin.cluster import raise_format
from tiflow.sched.state.cluster import FORMAT, FORMAT_MIN
from tiflow.views.records import MasterInfo, UpgradeInfo
from tiflow.views.upgrade import check_ready, pending_upgrade


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (MasterInfo(format=4, finalize_in_ms=0), UpgradeInfo(4, finalize_in_ms=0)),
        (MasterInfo(format=4, finalize_in_ms=7), UpgradeInfo(4, finalize_in_ms=7)),
        (MasterInfo(format=4, finalize_in_ms=None), UpgradeInfo(4)),
        (MasterInfo(address="b:1", format=3, finalize_in_ms=0), UpgradeInfo(4, old=("b:1",))),
        (MasterInfo(address="b:1", role="unreachable", error="refused"), UpgradeInfo(4, down=("b:1",))),
    ],
)
def test_the_automatic_finalization_waits_for_every_master(other: MasterInfo, expected: UpgradeInfo):
    masters = [MasterInfo(format=4, finalize_in_ms=0), other]
    assert pending_upgrade(3, masters, ()) == expected
    assert pending_upgrade(4, masters, ()) is None


def test_the_automatic_finalization_waits_for_every_executor():
    upgrade = pending_upgrade(4, [MasterInfo(format=5, finalize_in_ms=0)], ("e0",))

    assert upgrade == UpgradeInfo(5, old_executors=("e0",))
    with pytest.raises(FailedPrecondition, match="executor e0 runs an older release"):
        check_ready(upgrade)


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"])
def test_an_older_executor_delays_the_finalization_and_is_refused_afterwards(release: str):
    cluster = Cluster()
    cluster.run(lambda state: state.cluster.put(replace(state.cluster_row, format=FORMAT_MIN)))
    cluster.join("new", version=tiflow.__version__)
    cluster.join("old", version="0.4.0")
    with pytest.raises(FailedPrecondition, match="executor old runs an older release"):
        cluster.run(raise_format, FORMAT)

    cluster.lose("old")
    cluster.run(raise_format, FORMAT)

    with pytest.raises(FailedPrecondition, match=f"runs tiflow {release}, which is too old"):
        cluster.join("old", version=release)


def test_finalize_after_is_a_duration_or_never():
    values = [load_master(None, finalize_after=text).raft.finalize_after for text in ("0s", "7d", "never")]
    assert values == [Duration("0s"), Duration("168h"), None]
    with pytest.raises(InvalidArgument, match=r'finalize-after = .*soon.*, or "never"'):
        load_master(None, finalize_after="soon")
