"""The roster lists the machines that are members of a cluster. It lets a dead machine be replaced without downtime.

An *entry* names one machine, as the setting `peers` does: NAME=ADDRESS, or only the address if that is also the name.
The roster maps each entry to the *generation* in which its machine joined. The original members have generation 0,
and each replacement begins the next generation. Every member keeps the roster in its identity file.

A replacement takes three steps:

1. The operator restarts the remaining members with the new entry in place of the old entry. This does not change any
   roster, so another restart can undo a typo.
2. Once all members list the same peers as the new machine, the new machine proposes the next roster in its Hello.
3. Each member saves that roster, and from then on refuses the old machine, whatever its own settings say later. When
   all members have confirmed the roster, the new machine joins like a member that has lost its disk (identity.py).

The old and the new machine are therefore never members at the same time, and the size of a majority never changes.
That is why a replacement needs no joint consensus and no log entry, and works without a leader.
"""

from collections.abc import Mapping, Sequence
from typing import TypeAlias

Roster: TypeAlias = dict[str, int]  #: maps each entry to its generation


def entry_of(name: str, entries: Sequence[str]) -> str:
    """Return the entry with this name, or "" if there is none."""
    return next((entry for entry in entries if entry.partition("=")[0] == name), "")


def generation(roster: Mapping[str, int]) -> int:
    return max(roster.values(), default=0)


def has_replaced(roster: Mapping[str, int], entry: str, own_roster: Mapping[str, int]) -> bool:
    """Whether `roster` excludes the machine with this entry, whose own roster is `own_roster`."""
    return roster.get(entry) != own_roster.get(entry)


def propose(entries: Sequence[str], rosters: Mapping[str, Mapping[str, int]]) -> Roster:
    """Return the roster with which a new machine can join, or an empty roster if it cannot join.

    Args:
        entries: The peers in the settings of all machines.
        rosters: The rosters of the machines that are already members, by entry.
    """
    newest = max(rosters.values(), key=generation, default={})
    if not newest:
        return {}
    proposal = {entry: newest.get(entry, generation(newest) + 1) for entry in entries}
    if not all(_continues(proposal, entry, roster) for entry, roster in rosters.items()):
        return {}
    return proposal


def accepts(entry: str, roster: Roster, entries: Sequence[str], proposal: Mapping[str, int]) -> bool:
    """Whether the member with this entry and roster accepts a proposal. `entries` are its configured peers."""
    if sorted(proposal) != sorted(entries) or not _continues(proposal, entry, roster):
        return False
    return generation(proposal) > generation(roster)


def _continues(proposal: Mapping[str, int], entry: str, roster: Mapping[str, int]) -> bool:
    """Whether a proposal keeps the member with this entry and roster, and restores no machine that it has excluded.

    Rosters can contradict each other if one replacement was interrupted and another one was started.
    """
    if has_replaced(proposal, entry, roster):
        return False
    added = [number for other, number in proposal.items() if roster.get(other) != number]
    return all(number > generation(roster) for number in added)


def replaced_message(entry: str, roster: Mapping[str, int]) -> str:
    return (
        f"master {entry} was replaced, and the masters are now {', '.join(sorted(roster))}; leave it stopped, and "
        "delete its data-dir. To reuse its machine, start it with an empty data-dir in place of another master"
    )
