"""Scripted schedules ("stories") for planted bugs that random schedules rarely find. Without the bug they succeed."""

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from random import Random
from typing import Final
from unittest import mock

from tests.sim.raft.disk import Died
from tests.sim.raft.member import Member
from tests.sim.raft.schedule import simulation
from tests.sim.raft.weather import draw
from tests.sim.raft.world import SETTLE_S, World
from tiflow.raft.consensus.library import RaftLimits


def _run_scenario(members: int, seed: int, script: Callable[[World], None], **limits: int) -> None:
    rng = Random(seed)
    weather = draw(rng).replace(
        members=members, limits=RaftLimits(**limits), drop=0.0, double=0.0, shuffle=0.0, late=0.0
    )
    with simulation() as clock:
        world = World(weather, rng, clock)
        world.run_until(world._settled, SETTLE_S, "agree")
        script(world)
        world.settle()


def _leader(world: World) -> Member:
    return next(member for member in world.members.values() if member.leads)


def _followers(world: World) -> list[Member]:
    """Return the followers, beginning with one that receives each entry at once."""
    return [world.members[peer.id] for peer in _leader(world).node._core._fastest]


def _append(world: World, member: Member, count: int) -> None:
    for _ in range(count):
        world.clients.append(member, "a")


def stale_acknowledgement() -> None:
    """A is deposed while an acknowledgement is in transit to it, both logs are truncated, and A is elected again."""

    def script(world: World) -> None:
        a = _leader(world)
        b, *others = (member for member in world.members.values() if member is not a)
        for other in others:
            world.cut(a.name, other.name)
            world.cut(b.name, other.name)
        world.network.stalls[b.name, a.name] = float("inf")
        _append(world, a, 9)
        world.run_until(lambda: any(other.leads for other in others), SETTLE_S, "elect another")
        c = next(other for other in others if other.leads)
        world.network.cuts.clear()
        _append(world, c, 1)
        world.wait(0.5)
        world.clients.transfer(c, a.name)
        world.run_until(lambda: a.leads, SETTLE_S, "elect the first again")
        world.network.stalls.clear()
        world.wait(0.2)

    _run_scenario(5, 1, script)


def power_cut_after_kill() -> None:
    """A member is killed between write and sync, restarts, acknowledges the written entries, and loses power."""

    def script(world: World) -> None:
        leader = _leader(world)
        world.wait(1.5)  # until the commit hint, which is written once per second, is on disk
        member = _followers(world)[0]
        _append(world, leader, 3)
        world.run_once(leader)
        member.slow_until = float("inf")  # so that its event loop does not wait for the write
        while not member.writer.queue:
            world.deliver((leader.name, member.name))
        member.disk.calls_left = 1
        with suppress(Died):
            member.work()
        member.slow_until = 0.0
        world.crash(member, power=False)
        world.start(member)
        world.wait(0.15)
        world.crash(member, power=True)
        world.start(member)

    for seed in range(4):  # the power cut may keep data that was not synced
        _run_scenario(3, seed, script)


def read_on_deposed_leader() -> None:
    """A leader is paused together with its clock, another one commits, and the first gets a read when it resumes."""

    def script(world: World) -> None:
        old = _leader(world)
        others = [member for member in world.members.values() if member is not old]
        world.wait(0.5)  # until its current round is answered
        old.paused_until = float("inf")  # it receives nothing
        old.loop.shift -= SETTLE_S  # and its timers are not due
        world.run_until(lambda: any(other.node.is_leader for other in others), SETTLE_S, "elect another")
        _append(world, next(other for other in others if other.leads), 1)
        world.run_until(lambda: world.clients.acknowledged == 1, SETTLE_S, "commit")
        old.loop.start_coroutine(world.clients._read(old, "a"))
        world.wait(0.1)
        old.loop.shift += SETTLE_S

    _run_scenario(3, 1, script)


def snapshot_of_own_entries() -> None:
    """A follower forgets that its entries are committed, and gets a snapshot whose external state it cannot fetch."""

    def script(world: World) -> None:
        leader = _leader(world)
        _append(world, leader, 3)
        world.run_until(lambda: world.clients.acknowledged == 3, SETTLE_S, "commit")
        member, third = _followers(world)
        world.cut(leader.name, member.name)
        world.cut(third.name, member.name)
        world.crash(member, power=True)  # before it writes the commit hint
        world.start(member)
        leader.node._core._snapshot_forced = True
        world.run_until(lambda: leader.node._snapshots.index, SETTLE_S, "compact")
        _append(world, leader, 1)
        world.run_until(lambda: world.clients.acknowledged == 4, SETTLE_S, "commit")
        for old, new in ((leader, third), (third, leader)):  # a new term forgets where the follower's log ends
            world.clients.transfer(old, new.name)
            world.run_until(lambda new=new: new.node.is_leader, SETTLE_S, "hand over")
        with mock.patch.object(member.node._core, "_external") as external:
            external.require.return_value = False
            world.network.cuts.clear()
            world.run_until(world._settled, SETTLE_S, "apply their own logs")
        assert "snapshot.incoming" not in member.disk.names

    _run_scenario(3, 1, script, kept_entries=0)


def _restore_old_image(world: World) -> tuple[Member, Member, Member]:
    """Commit entries on two of three members, and reset the follower's disk. Return the leader, that follower and the
    third member. All are disconnected."""
    leader = _leader(world)
    restored, behind = (member for member in world.members.values() if member is not leader)
    image = deepcopy(restored.disk.names)
    world.cut(behind.name, leader.name)
    world.cut(behind.name, restored.name)
    _append(world, leader, 5)
    world.run_until(lambda: world.clients.acknowledged == 5, SETTLE_S, "commit")
    world.cut(leader.name, restored.name)
    world.wait(2.0)  # the leader steps down, so it cannot send the entries again
    world.crash(restored, power=True)
    restored.disk.names = image
    restored.disk.sync(None)
    world.oracle.wiped(restored.name)
    world.start(restored)
    return leader, restored, behind


def old_disk_image() -> None:
    """A restored member meets the former leader, loses power, and then reaches only the member that is behind."""

    def script(world: World) -> None:
        leader, restored, behind = _restore_old_image(world)
        world.connect(leader.name, restored.name)
        world.deliver((leader.name, restored.name))
        world.crash(restored, power=True)
        world.network.cuts.remove(frozenset((restored.name, behind.name)))
        world.wait(5.0)
        restored.is_learner = True  # so that the story ends only when it votes again

    _run_scenario(3, 1, script)


def old_disk_image_and_late_leader() -> None:
    """A restored member reaches the member that is behind first, and the former leader at its next attempt."""

    def script(world: World) -> None:
        _, restored, behind = _restore_old_image(world)
        world.network.cuts.remove(frozenset((restored.name, behind.name)))
        world.wait(0.7)

    for seed in range(4):  # an election may not be due in this time
        _run_scenario(3, seed, script)


#: scripted schedule for each planted bug without seeds
STORIES: Final[dict[str, Callable[[], None]]] = {
    "snapshot-replaces-own-entries": snapshot_of_own_entries,
    "stale-acknowledgement": stale_acknowledgement,
    "no-fsync-at-start": power_cut_after_kill,
    "read-uses-earlier-round": read_on_deposed_leader,
    "lost-entries-ignored": old_disk_image,
    "learner-not-saved": old_disk_image,
    "votes-before-peers-connect": old_disk_image_and_late_leader,
}
