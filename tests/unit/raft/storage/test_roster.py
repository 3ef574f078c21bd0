"""Whatever an operator does with `peers`, and whenever masters crash, there are never two disjoint majorities."""

from itertools import combinations, permutations
from random import Random

import pytest
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.raft.network import handshake
from tiflow.raft.network.handshake import Greeting, refusal
from tiflow.raft.storage import identity as identities
from tiflow.raft.storage import roster
from tiflow.raft.storage.identity import Identity, form, proposed_roster

FOUNDERS = ("a=1", "b=2", "c=3")
#: machines with new names, with the names of founders, and without names
ENTRIES = (*FOUNDERS, "c=4", "b=5", "6")


def name_of(entry):
    return entry.partition("=")[0]


class Machines:
    """One machine for each entry. Each has settings, and either an identity or an empty disk."""

    def __init__(self, rng):
        self.rng = rng
        self.peers = dict.fromkeys(ENTRIES, FOUNDERS)
        self.disks = {entry: Identity(cluster_id="c", name=entry, members=FOUNDERS) for entry in FOUNDERS}
        self.leaders = set()  # a leader leads until it restarts, even if another is elected
        self.replacements = 0

    def hello(self, entry, peers=None, proposal=None):
        return self.greeting(entry, peers, proposal).hello(1)

    def greeting(self, entry, peers=None, proposal=None):
        disk = self.disks.get(entry)
        cluster_id, known = ("c", disk.roster) if disk else ("", proposal or {})
        return Greeting(cluster_id, name_of(entry), peers or self.peers[entry], not disk, 1, roster=known)

    def starts(self, entry, peers):
        try:
            if entry in self.disks:
                identities.check_members("data", self.disks[entry], name=entry, members=peers)
        except FailedPrecondition:
            return False
        return entry in peers

    def hellos_for(self, entry):
        others = [other for other in self.peers[entry] if other != entry and self.starts(other, self.peers[other])]
        return {other: self.hello(other) for other in others if not refusal(self.greeting(entry), self.hello(other))}

    def configure(self):
        """Give some or all machines a list, which may be an old one or a mistake."""
        peers = tuple(sorted(self.rng.sample(ENTRIES, 3)))
        if len(set(map(name_of, peers))) == 3:
            changed = {entry for entry in peers if self.rng.random() < 0.9 and self.peers[entry] != peers}
            self.peers |= dict.fromkeys(changed, peers)
            self.leaders -= changed

    def wipe(self, entry):
        self.disks.pop(entry, None)
        self.leaders.clear()  # a leader without a majority steps down long before a machine is back with a new disk

    def run_raft(self):
        """Two voters that are connected elect one of them. A learner that is connected to a leader catches up."""
        running = [entry for entry in self.disks if self.starts(entry, self.peers[entry])]
        for one, other in permutations(running, 2):
            if self.rng.random() < 0.3 or refusal(self.greeting(one), self.hello(other)):
                continue
            if self.disks[one].may_vote and self.disks[other].may_vote:
                self.leaders.add(one)
            elif one in self.leaders:
                self.disks[other] = replace(self.disks[other], may_vote=True)
                self.replacements += bool(self.disks[other].generations.get(other))

    def try_to_join(self, entry):
        """Run the protocol. Each member may crash before it has saved the proposal."""
        peers = self.peers[entry]
        if entry in self.disks or entry not in peers:
            return
        hellos = self.hellos_for(entry)
        proposal = proposed_roster(entry, peers, hellos)
        for other in hellos.keys() & self.disks.keys():
            disk = self.disks[other]
            if self.rng.random() < 0.7 and roster.accepts(other, disk.roster, self.peers[other], proposal):
                self.disks[other] = disk.with_roster(proposal)
        if (identity := form(entry, peers, self.hellos_for(entry), self.rng)) and identity.cluster_id == "c":
            self.disks[entry] = identity

    def could_connect(self, one, other):
        """Whether two members accept each other with the settings that suit them best."""
        peers = (one, other)
        return not refusal(self.greeting(one, peers), self.hello(other, peers))

    def disjoint_majorities(self):
        """Return a pair that can commit entries, and a pair without its members that can elect a leader."""
        pairs = [pair for pair in combinations(sorted(self.disks), 2) if self.could_connect(*pair)]
        electing = [pair for pair in pairs if all(self.disks[entry].may_vote for entry in pair)]
        committing = [pair for pair in pairs if pair in electing or self.leaders & set(pair)]
        return [(one, other) for one in committing for other in electing if not set(one) & set(other)]


def search(seeds):
    """Return the first disjoint majorities, if there are any, and the number of completed replacements."""
    replacements = 0
    for seed in range(seeds):
        machines = Machines(Random(seed))
        for _ in range(30):
            machines.configure()
            if machines.rng.random() < 0.05:
                machines.wipe(machines.rng.choice(ENTRIES))
            for entry in ENTRIES:
                machines.try_to_join(entry)
            machines.run_raft()
            if found := machines.disjoint_majorities():
                return found, replacements
        replacements += machines.replacements
    return [], replacements


def test_there_are_never_two_disjoint_majorities():
    found, replacements = search(40)

    assert not found
    assert replacements > 20


@pytest.mark.parametrize(
    ("module", "name", "bug"),
    [
        (handshake, "has_replaced", lambda *_: False),
        (identities, "_has_confirmed", lambda *_: True),
    ],
)
def test_the_search_finds_planted_bugs(monkeypatch, module, name, bug):
    monkeypatch.setattr(module, name, bug)

    assert search(100)[0]


def test_a_roster_from_an_interrupted_replacement_brings_back_no_machine():
    interrupted = {"a=1": 0, "6": 1, "c=3": 0}
    completed = {"6": 1, "b=2": 0, "c=3": 0}

    assert not roster.propose(FOUNDERS, {"a=1": interrupted, "c=3": completed})
    assert not roster.accepts("c=3", completed, FOUNDERS, {"a=1": 0, "b=2": 2, "c=3": 0})


def test_a_typing_error_in_the_peers_retires_nobody():
    machines = Machines(Random(0))
    machines.peers["a=1"] = machines.peers["b=5"] = ("a=1", "b=5", "c=3")

    machines.try_to_join("b=5")

    assert "b=5" not in machines.disks
    assert machines.could_connect("a=1", "b=2")
