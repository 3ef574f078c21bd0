"""Creates an agent with a lease, reads its reports, and checks its indexes."""

import math

from tests.unit.exec.fake_leader import kind_of
from tiflow.exec.agent.core import Agent


def leased(slots=1, until=10.0):
    agent = Agent(slots)
    agent.grant(until, now=0.0)
    return agent


def reports(agent):
    found = []
    while agent.report_queue.sendable:
        found += [(kind_of(r), r.fence, r.start, r.stop) for r in agent.report_queue.take().reports]
    return found


def check_indexes(agent):
    """Compare the indexes with what a visit of all slots, calls and leases finds."""
    slots, leases = agent.slots, agent.leases
    batches = list(filter(None, slots.batches))
    due = {batch.slot: batch.due_at for batch in batches}
    for slot, process in slots.shared.items():
        due[slot] = process.tick_at
        if not process._is_killed:
            times = {id: call.due_at for id, call in process.calls.items() if call.due_at < math.inf}
            assert process._deadlines.times == times
    assert slots.next_due_at() == min(due.values(), default=math.inf)
    assert slots._deadlines.times == {slot: at for slot, at in due.items() if at < math.inf}
    assert slots.busy == len(due)
    blocked = list(filter(slots.is_blocked, batches))
    forgotten = sum(batch.lease.ending == "forgotten" for batch in blocked)  # they are being killed
    assert len(blocked) - forgotten <= slots.free() - (slots.count - slots.busy) <= len(blocked)
    assert slots.may_free_soon() == any(not batch.is_slow for batch in batches)
    assert leases.waiting_tasks == sum(len(lease.waiting_indexes) for lease in leases.by_fence.values())
    waiting = {fence for fence, lease in leases.by_fence.items() if lease.waiting}
    assert waiting == {lease.fence for lane in leases.lanes.by_key.values() for _, lease in lane}
    busy_allocations = [batch.lease.assignment.allocation for batch in batches if batch.lease.assignment.allocation]
    assert sorted(slots.allocations) == sorted(busy_allocations)
    assert leases.lanes.by_key.keys() - leases.lanes.open <= set(busy_allocations)
