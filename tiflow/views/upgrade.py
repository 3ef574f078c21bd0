"""The state of an upgrade, computed from what the masters report."""

from collections.abc import Sequence

from tiflow.errors import FailedPrecondition
from tiflow.views.records import MasterInfo, UpgradeInfo

NAMED_MAX = 5  #: executors in a message


def pending_upgrade(format: int, masters: Sequence[MasterInfo], old_executors: tuple[str, ...]) -> UpgradeInfo | None:
    """Return the upgrade of a cluster that uses `format`, or None if no master supports a newer one."""
    newest = max(master.format for master in masters)
    if newest <= format:
        return None
    old = tuple(master.address for master in masters if master.reachable and master.format < newest)
    down = tuple(master.address for master in masters if not master.reachable)
    waits_ms = [master.finalize_in_ms for master in masters if master.finalize_in_ms is not None]
    is_automatic = not old and not old_executors and len(waits_ms) == len(masters)
    return UpgradeInfo(newest, old, down, max(waits_ms) if is_automatic else None, old_executors)


def obstacles(upgrade: UpgradeInfo) -> str:
    """Return which masters and executors prevent the finalization, or ""."""
    old = [f"master {address} runs an older release" for address in upgrade.old]
    old += [f"executor {name} runs an older release" for name in upgrade.old_executors[:NAMED_MAX]]
    if len(upgrade.old_executors) > NAMED_MAX:
        old.append(f"so do {len(upgrade.old_executors) - NAMED_MAX} more executors")
    return ", ".join(old + [f"master {address} is unreachable" for address in upgrade.down])


def check_ready(upgrade: UpgradeInfo) -> None:
    """Raise FailedPrecondition unless all masters and executors run the new release."""
    if found := obstacles(upgrade):
        raise FailedPrecondition(
            f"the upgrade cannot be finalized: {found}; start all masters and executors with the new release, "
            "or wait until those that are stopped count as gone, then try again"
        )
