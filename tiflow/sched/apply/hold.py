"""The handler for holds, during which executors keep their tasks without a leader."""

from msgspec.structs import replace

from tiflow.sched.state.commands import SetHold
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Hold


def set_hold(draft: Draft, command: SetHold) -> None:
    old = draft.hold or Hold(0, 0)
    if not command.counts_down:
        # never shorter: executors already have the leases of the old hold
        draft.hold = Hold(draft.state.revision, max(old.left_ms, command.left_ms), command.masters or old.masters)
    elif command.counts_down == old.revision:
        draft.hold = replace(old, left_ms=min(old.left_ms, command.left_ms)) if command.left_ms else None
