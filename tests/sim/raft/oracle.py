"""The invariants of consensus, and the record of events that is needed to check them.

The oracle is not part of any member, so it survives crashes and wiped disks. Its checks are cheap, and run in each
step.
"""

from typing import Any

from tiflow.raft.storage.wal import Recovered, WriteAheadLog
from tiflow.raft.wire import raft_pb2 as pb


class Violation(AssertionError):
    """An invariant of consensus does not hold."""


class Oracle:
    def __init__(self) -> None:
        self.step = 0
        self.applied: list[str] = []  # all applied commands, in the order of the log
        self.leaders: dict[int, tuple[str, int]] = {}  # term → leader, and the step in which it was elected
        self.denied: set[str] = set()  # commands that were reported to their client as failed
        self._entries: dict[tuple[int, int], tuple[bytes, int | None]] = {}  # (index, term) → command, previous term
        self._committed: dict[int, tuple[int, int]] = {}  # index → its term, the term in which it was committed
        self._votes: dict[tuple[str, int], str] = {}  # (member, term) → candidate
        self._sent_terms: dict[str, int] = {}  # highest term of each member's votes and acknowledgements
        self._binding_terms: dict[str, int] = {}  # the same, without candidacies that got no vote
        self._last_acks: dict[str, tuple[int, int]] = {}  # (term, last index) of each member's last acknowledgement
        self._lost_acks: dict[str, tuple[int, int]] = {}  # the same, from before a member lost its disk
        self._wiped: set[str] = set()  # members that have ever lost data
        self._acknowledged: dict[str, int] = {}  # index up to which each member acknowledged entries
        self._truncations: dict[str, list[tuple[int, int]]] = {}  # (term, last index) of each member's truncations

    # --- called by the members

    def logged(self, command: bytes, index: int, term: int, term_before: int | None) -> None:
        """Check log matching: index and term identify an entry and all entries before it."""
        known = self._entries.setdefault((index, term), (command, term_before))
        if known[0] != command or None is not known[1] != term_before is not None:
            raise Violation(f"two entries have index {index} and term {term}: {known}, {(command, term_before)}")

    def has_applied(self, position: int, command: str) -> None:
        """Check state machine safety: all members apply the same commands in the same order, and no failed ones."""
        if position == len(self.applied):
            self.applied.append(command)
            if command in self.denied:
                raise Violation(f"{command} was applied after it had been reported as failed")
        elif self.applied[position] != command:
            raise Violation(f"command {position} is {command}, but another member applied {self.applied[position]}")

    def restored(self, commands: list[str]) -> None:
        if commands != self.applied[: len(commands)]:
            raise Violation(f"a snapshot ends with {commands[-3:]}, the applied commands with {self.applied[-3:]}")

    def sent(self, sender: str, receiver: str, message: pb.Message) -> None:
        """Check that a member's terms never decrease and that it votes once per term, even after it lost its disk."""
        kind = message.WhichOneof("body")
        if kind not in ("vote_request", "vote_reply", "append_reply"):
            return
        term = message.term
        if term < self._sent_terms.get(sender, 0):
            raise Violation(f"{sender} sent a {kind} of term {term} after one of term {self._sent_terms[sender]}")
        self._sent_terms[sender] = term
        if kind == "append_reply":
            self._binding_terms[sender] = term
            if message.append_reply.success:
                verified = message.append_reply.next_index - 1
                # A reply waits for the disk, and meanwhile a newer leader may have replaced the entries.
                kept = min([verified, *(last for later, last in self._truncations.get(sender, ()) if later > term)])
                self._acknowledged[sender] = max(self._acknowledged.get(sender, 0), kept)
                self._last_acks[sender] = max(self._last_acks.get(sender, (0, 0)), (term, verified))
            return
        if kind == "vote_reply":
            self._binding_terms[sender] = self._binding_terms[receiver] = term
        candidate = sender if kind == "vote_request" else receiver
        if self._votes.setdefault((sender, term), candidate) != candidate:
            raise Violation(f"{sender} voted for {self._votes[sender, term]} and {candidate} in term {term}")

    def truncated(self, name: str, last: int, term: int) -> None:
        """Note that `name` truncated its log after entry `last`, as the leader of `term` demanded."""
        self._truncations.setdefault(name, []).append((term, last))
        self._acknowledged[name] = min(self._acknowledged.get(name, 0), last)

    def wiped(self, name: str) -> None:
        """Note that `name` lost its disk. It may forget only those of its candidacies that got no vote."""
        self._wiped.add(name)
        self._acknowledged.pop(name, None)
        acked_in, last = self._last_acks.pop(name, (0, 0))
        forgotten = (acked_in, min(last, max(self._committed, default=0)))
        self._lost_acks[name] = max(self._lost_acks.get(name, (0, 0)), forgotten)
        binding = self._sent_terms[name] = self._binding_terms.get(name, 0)
        self._votes = {key: vote for key, vote in self._votes.items() if key[0] != name or key[1] <= binding}

    # --- called by the simulation

    def recovered(self, name: str, wal: WriteAheadLog) -> None:
        """Check durability: after a restart, a member has its term, its vote and the acknowledged entries."""
        term = self._sent_terms.get(name, 0)
        if wal.term < term:
            raise Violation(f"{name} restarted with term {wal.term}, but had sent messages of term {term}")
        vote = self._votes.get((name, wal.term))
        if vote is not None and wal.vote not in (vote, "?"):
            raise Violation(f"{name} restarted with vote {wal.vote} in term {term}, but had voted for {vote}")
        if wal.last_index < self._acknowledged.get(name, 0):
            raise Violation(
                f"{name} restarted with {wal.last_index} entries, but had acknowledged {self._acknowledged[name]}"
            )

    def has_lost_data(self, name: str) -> bool:
        return name in self._wiped

    def may_vote_again(self, name: str, wal: WriteAheadLog) -> None:
        """Check that a member that lost its disk has all committed entries again that it had acknowledged."""
        acked_in, last = self._lost_acks.pop(name, (0, 0))
        for index in range(wal.first_index, last + 1):
            term, known_in = self._committed.get(index, (0, acked_in + 1))
            if known_in <= acked_in and wal.term_of(index) != term:
                raise Violation(f"{name} may vote again, but lacks entry {index}, which it had acknowledged")

    def committed(self, name: str, index: int, term: int, current_term: int) -> None:
        known = self._committed.setdefault(index, (term, current_term))
        if known[0] != term:
            raise Violation(f"{name} committed entry {index} with term {term}, another member with term {known[0]}")

    def leads(self, name: str, wal: WriteAheadLog, term: int) -> None:
        """Check election safety and leader completeness."""
        leader, _ = self.leaders.setdefault(term, (name, self.step))
        if leader != name:
            raise Violation(f"two leaders in term {term}: {leader} and {name}")
        for index in range(max(wal.first_index, 1), max(self._committed, default=0) + 1):
            entry_term, known_in = self._committed.get(index, (0, term))
            if known_in < term and wal.term_of(index) != entry_term:
                raise Violation(f"{name} leads term {term} without the committed entry {index} of term {entry_term}")

    def confirmed(self, name: str, term: int, asked: int) -> None:
        """Check a barrier that began in step `asked` and confirmed that `name` is the leader of `term`."""
        for newer, (other, since) in self.leaders.items():
            if newer > term and since < asked and other != name:
                raise Violation(
                    f"{name} of term {term} renewed a lease in step {self.step}, requested in step {asked}, but "
                    f"{other} has led term {newer} since step {since}, and may have expired the lease"
                )


class WatchedWal(WriteAheadLog):
    """The write-ahead log of a member, which reports each change to the oracle."""

    def __init__(self, recovered: Recovered, submit: Any, *, name: str, oracle: Oracle) -> None:
        super().__init__(recovered, submit)
        self._name = name
        self._oracle = oracle

    def add(self, command: bytes, idx: int, term: int) -> None:
        before = self.term_of(idx - 1) if len(self) else None
        super().add(command, idx, term)
        self._oracle.logged(command, idx, term, before)

    def deleteEntriesFrom(self, place: int) -> None:
        super().deleteEntriesFrom(place)
        self._oracle.truncated(self._name, self.last_index, self.term)

    def adopt_snapshot(self, index: int, term: int) -> None:
        kept = self.term_of(index) == term
        super().adopt_snapshot(index, term)
        if not kept:
            self._oracle.truncated(self._name, index, self.term)
