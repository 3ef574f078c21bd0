"""Builds the parts of a master around a fake Raft node, for tests without processes."""

from typing import Any
from unittest.mock import Mock

from tiflow.config.master import MasterConfig
from tiflow.master.context import Context
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.replica import Replica
from tiflow.raft.api import Member


def lone_replica(machine: ReplicaMachine, raft: Any = None, proposer: Any = None, config: Any = None) -> Replica:
    """Return the replica of a single master, which trusts its clock and calls nobody."""
    config = config or MasterConfig(advertise_addr="m1:1")
    clocks = Mock(is_trusted=lambda: True, offsets_ms=dict)
    members = (Member("m1", config.advertise_addr),)
    return Replica(config, "m1", members, raft or Mock(), machine, proposer or Mock(), clocks, Mock())


def context_of(replica: Replica) -> Context:
    """Return a context without TLS."""
    return Context(replica, Mock(tls=None), Mock(), Mock(), Mock(), Mock())
