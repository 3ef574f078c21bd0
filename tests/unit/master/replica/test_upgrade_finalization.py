"""When an upgrade is finalized automatically. tests/system/upgrade has the tests with a simulated next release."""

import pytest

from tiflow.config.master import load_master
from tiflow.config.units import Duration
from tiflow.errors import InvalidArgument
from tiflow.views.records import MasterInfo, UpgradeInfo
from tiflow.views.upgrade import pending_upgrade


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
    assert pending_upgrade(3, masters) == expected
    assert pending_upgrade(4, masters) is None


def test_finalize_after_is_a_duration_or_never():
    values = [load_master(None, finalize_after=text).raft.finalize_after for text in ("0s", "7d", "never")]
    assert values == [Duration("0s"), Duration("168h"), None]
    with pytest.raises(InvalidArgument, match=r'finalize-after = .*soon.*, or "never"'):
        load_master(None, finalize_after="soon")
