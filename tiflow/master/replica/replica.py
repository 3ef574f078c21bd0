"""The parts that every master has, whatever its role."""

from dataclasses import dataclass

from tiflow.config.master import MasterConfig
from tiflow.master.replica.clock_skew import Clocks
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import Proposer
from tiflow.raft.api import Member
from tiflow.raft.node import RaftNode
from tiflow.rpc.to_peers import Channels
from tiflow.sched.state.state import State


@dataclass(frozen=True)
class Replica:
    """One master's copy of the replicated state, and the means to change it and to call the other processes."""

    config: MasterConfig
    name: str  #: this master's name in Raft: its name in `peers`, or `config.name` if there are no peers
    members: tuple[Member, ...]  #: all masters, including this one
    raft: RaftNode
    machine: ReplicaMachine
    proposer: Proposer
    clocks: Clocks
    channels: Channels

    @property
    def state(self) -> State:
        """The state as this master has applied it, which may be stale."""
        return self.machine.state

    @property
    def other_members(self) -> list[Member]:
        return [member for member in self.members if member.address != self.config.advertise_addr]

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all masters, beginning with this master's."""
        return (self.config.advertise_addr, *(member.address for member in self.other_members))
