"""The parts that every master runs around its copy of the replicated state, whether it leads or follows.

`replica.Replica` holds the Raft node, the state machine and the parts below, and the higher layers receive it as one
argument.

`proposer.Proposer` is the only way into the log. It validates commands, gathers those that arrive together into one
Raft entry (group commit), and returns to each caller its own reply. `retry_defaults.py` fills in the default retry
policy before a job is proposed.

The other modules guard against masters that disagree:

    clocks.py         measures how far the masters' clocks differ, and decides whether this one can be trusted
    comparison.py     compares digests of the states, and replaces a state that differs from the majority
    upgrade.py        raises the format of the log once all masters run a release that understands it
    peers_change.py   explains how to add peers to a master that has run alone
    other_masters.py  asks the other masters for their status
"""
