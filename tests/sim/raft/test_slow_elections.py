"""Elections when processes or disks are slow, in virtual time."""

from contextlib import contextmanager
from random import Random

import pytest

from tests.sim.raft.schedule import simulation
from tests.sim.raft.weather import draw
from tests.sim.raft.world import World
from tiflow.raft.consensus.library import FOLLOWER, RaftLimits
from tiflow.raft.consensus.slowness import WINDOW_S

STEP_S = 0.05


class SlowWorld(World):
    """The members in `slow` run only about every `pause_s`, and their writes take about `write_s`."""

    slow, pause_s, write_s = "ABC", 0.0, 0.0

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._written_at = {}

    def leader(self):
        return next((m for m in self.members.values() if m.node is not None and m.node.is_leader), None)

    def run(self, seconds, until=lambda: False):
        end = self.clock.now + seconds
        while self.clock.now < end and not until():
            self.clock.now += STEP_S
            for a, b, pair in self.pairs:
                if not self.network.connected(pair) and self.members[a].node and self.members[b].node:
                    self.connect(a, b)
            for member in self.members.values():
                if member.node is not None and member.paused_until <= self.clock.now:
                    self._run_member(member)
        return until()

    def _run_member(self, member):
        now = self.clock.now
        factor = self.rng.uniform(0.5, 1.5) if member.name in self.slow else 0.0
        member.slow_until = float("inf")  # its event loop does not wait for writes
        self.run_once(member)  # timers first, which is the worse order
        for wire in self.network.deliverable():
            while wire[1] == member.name and self.network.wires.get(wire):
                self.deliver(wire)
        if member.busy and self._written_at.setdefault(member.name, now + self.write_s * factor) <= now:
            del self._written_at[member.name]
            while member.busy:
                self.work(member)
        self.run_once(member)
        member.paused_until = now + self.pause_s * factor


@contextmanager
def slow_world(seed, pause_s, write_s):
    rng = Random(seed)
    weather = draw(rng).replace(members=3, limits=RaftLimits(), drop=0.0, double=0.0, shuffle=0.0, late=0.0)
    with simulation() as clock:
        world = SlowWorld(weather, rng, clock)
        world.pause_s, world.write_s = pause_s, write_s
        yield world


def assert_stable_leader(world):
    assert world.run(60, until=world.leader)
    world.run(10)
    leader = world.run(60, until=world.leader)
    term = leader.node.term
    for _ in range(15):
        world.clients.append(leader, "a")
        world.run(2)
    assert world.run(20, until=lambda: world.clients.acknowledged == 15)
    assert leader.node.term == term


@pytest.mark.tier(2)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(("pause_s", "write_s"), [(1.5, 0), (0, 1.5), (0.6, 0.6)])
def test_slow_members_elect_a_leader_and_keep_it(seed, pause_s, write_s):
    with slow_world(seed, pause_s, write_s) as world:
        assert_stable_leader(world)


def test_a_fast_member_waits_for_a_slow_one_that_it_needs():
    with slow_world(0, 0, 0) as world:
        leader = world.run(5, until=world.leader)
        world.crash(leader, power=False)
        world.slow, world.write_s = "ABC".replace(leader.name, "")[0], 1.5

        assert_stable_leader(world)


def test_a_fast_majority_replaces_a_slow_leader():
    with slow_world(0, 0, 0) as world:
        leader = world.run(5, until=world.leader)
        world.slow, world.pause_s = leader.name, 0.25  # too short to be replaced, but it reports the delay
        world.run(5)

        world.write_s = 4.0
        world.clients.append(leader, "a")

        assert world.run(1.9, until=lambda: not leader.leads)
        assert world.run(3, until=world.leader) not in (leader, None)


def test_timeouts_are_short_again_when_a_majority_is_fast():
    with slow_world(0, 1.0, 0) as world:
        world.run(60, until=world.leader)
        world.slow = ""
        world.run(2 * WINDOW_S + 2)  # a measurement expires, and then its last report
        leader = world.run(5, until=world.leader)

        leader.paused_until = float("inf")

        # election-timeout-max and a pre-vote; the time after it depends on split votes
        assert world.run(1.3, until=lambda: any(m.node.term > leader.node.term for m in world.members.values()))


@pytest.mark.parametrize("last_stall_s", [1.2, 6.0])
def test_a_split_vote_is_repeated_soon_although_a_follower_has_stalled_before(last_stall_s):
    with slow_world(0, 0, 0) as world:
        leader = world.run(5, until=world.leader)
        term = leader.node.term
        followers = [member for member in world.members.values() if member is not leader]
        for _ in range(2):
            followers[0].paused_until = world.clock.now + 4
            world.run(5.5)
        followers[0].paused_until = world.clock.now + last_stall_s
        world.crash(leader, power=False)
        world.run(last_stall_s)

        assert world.run(2, until=world.leader)
        assert world.leader().node.term > term + 1, "the first vote was not split"


def test_a_leader_that_has_stepped_down_is_not_awaited_although_all_members_have_stalled_before():
    with slow_world(0, 0, 0) as world:
        world.run(5, until=world.leader)
        for _ in range(2):
            for member in world.members.values():
                member.paused_until = world.clock.now + 4
            world.run(5.5)
        leader = world.run(5, until=world.leader)
        leader.loop.enter()
        leader.node._core._SyncObj__setState(FOLLOWER)  # as when it has missed the replies of a majority
        leader.node._core._SyncObj__raftLeader = None

        assert world.run(2, until=world.leader)


def test_a_leader_whose_disk_has_recovered_ends_the_wait_of_followers_that_have_stalled_before():
    with slow_world(0, 0, 0) as world:
        world.run(5, until=world.leader)
        for _ in range(2):
            for member in world.members.values():
                member.paused_until = world.clock.now + 2
            world.run(3.5)
        leader = world.run(5, until=world.leader)
        world.slow, world.write_s = leader.name, 1_000
        world.clients.append(leader, "a")
        assert world.run(10, until=lambda: not world.leader())

        world.write_s = 0
        world._written_at.clear()

        assert world.run(3, until=world.leader)
