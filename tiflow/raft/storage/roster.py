"""The roster: the machines that are the members of a cluster. It lets a dead machine be replaced without a stop.

An *entry* names one machine, as the setting `peers` does: NAME=ADDRESS, or only the address if that is also the name.
The roster gives each entry the *generation* in which its machine joined. Founders have 0, and each replacement begins
the next generation. Every member keeps the roster in its identity file.

A replacement takes three steps:

1. The operator restarts the remaining members with the new entry in place of the old one. That changes no roster, so
   a typing error is undone by another restart.
2. Once all of them have the new machine's list of peers, the new machine proposes the next roster in its Hello.
3. Each member saves that roster, and from then on refuses the old machine, whatever its own settings say later. When
   all have confirmed the roster, the new machine joins as a member that has lost its disk (identity.py).

The old and the new machine are therefore never members at the same time, and the size of a majority never changes.
That is why this needs no joint consensus and no entry in the log, and works without a leader.
"""

from collections.abc import Mapping, Sequence
from typing import TypeAlias

Roster: TypeAlias = dict[str, int]  #: by entry: its generation


def entry_of(name: str, entries: Sequence[str]) -> str:
    """Return the entry with this name, or "" if there is none."""
    return next((entry for entry in entries if entry.partition("=")[0] == name), "")


def generation(roster: Mapping[str, int]) -> int:
    return max(roster.values(), default=0)


def has_replaced(roster: Mapping[str, int], entry: str, own_roster: Mapping[str, int]) -> bool:
    """Whether `roster` excludes the machine with this entry, whose own roster is `own_roster`."""
    return roster.get(entry) != own_roster.get(entry)


def propose(entries: Sequence[str], rosters: Mapping[str, Mapping[str, int]]) -> Roster:
    """Return the roster with which a new machine can join, or an empty one if there is none.

    Args:
        entries: The peers in the settings of all machines.
        rosters: By entry: the rosters of those machines that are members already.
    """
    newest = max(rosters.values(), key=generation, default={})
    if not newest:
        return {}
    proposal = {entry: newest.get(entry, generation(newest) + 1) for entry in entries}
    if not all(_continues(proposal, entry, roster) for entry, roster in rosters.items()):
        return {}
    return proposal


def accepts(entry: str, roster: Roster, entries: Sequence[str], proposal: Mapping[str, int]) -> bool:
    """Whether the member with this entry and roster saves a proposal. `entries` are the peers in its settings."""
    if sorted(proposal) != sorted(entries) or not _continues(proposal, entry, roster):
        return False
    return generation(proposal) > generation(roster)


def _continues(proposal: Mapping[str, int], entry: str, roster: Mapping[str, int]) -> bool:
    """Whether a proposal keeps the member with this entry and roster, and brings back no machine that it has
    excluded. Rosters can contradict each other if a replacement was interrupted, and another was begun."""
    if has_replaced(proposal, entry, roster):
        return False
    added = [number for other, number in proposal.items() if roster.get(other) != number]
    return all(number > generation(roster) for number in added)


def replaced_message(entry: str, roster: Mapping[str, int]) -> str:
    return (
        f"master {entry} was replaced, and the masters are now {', '.join(sorted(roster))}; leave it stopped, and "
        "delete its data-dir. To use its machine again, replace a master with it, beginning with an empty data-dir"
    )
