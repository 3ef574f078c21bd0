"""A member's place in its cluster: how it forms or joins the cluster, accepts a new machine, and may vote.

The members decide all of this from each other's Hellos, by the rules in `storage.identity` and `storage.roster`. Each
decision is saved in the identity on disk before a peer hears of it.
"""

import random
from collections.abc import Callable
from pathlib import Path

import msgspec
import structlog

from tiflow.raft.config import RaftConfig
from tiflow.raft.consensus.core import Core
from tiflow.raft.network import clone_detection
from tiflow.raft.network.handshake import Greeting
from tiflow.raft.network.transport import PeerTransport
from tiflow.raft.storage import roster
from tiflow.raft.storage.identity import Identity, form, load_identity, new_cluster_id, proposed_roster, save_identity
from tiflow.raft.storage.wal import WriteAheadLog
from tiflow.raft.ticker import Ticker

log = structlog.get_logger()


def _entries(config: RaftConfig) -> dict[str, str]:
    """Return each member's roster entry by name. A single member has no peers, so its address may change."""
    if len(config.members) == 1:
        return {config.name: config.name}
    return {member.name: member.entry for member in config.members}


class Membership:
    """The identity of this member, and what changes it. `fail` stops the member after a disk error."""

    def __init__(
        self,
        config: RaftConfig,
        directory: Path,
        rng: random.Random,
        ticker: Ticker,
        fail: Callable[[BaseException], None],
    ) -> None:
        self.config = config
        self.directory = directory
        self._rng = rng
        self._ticker = ticker
        self._fail = fail
        self.members = {member.name: member for member in config.members}
        self._entries = _entries(config)
        self.peer_entries = tuple(sorted(self._entries.values()))
        self.entry = self._entries[config.name]
        self.identity: Identity | None = None  #: None until this member has joined a cluster
        self._proposal: roster.Roster = {}  # the roster that this member proposes, until it has joined
        self.formats = {config.name: config.format}  #: each member's command format, from its last Hello
        self.process = clone_detection.this_process(config.listen_address or self.members[config.name].address)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, or "" before this master has joined one."""
        return self.identity.cluster_id if self.identity is not None else ""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of the current members. During a replacement, they differ from the settings."""
        if self.identity is None or len(self.members) == 1:
            return tuple(member.address for member in self.members.values())
        return tuple(entry.rpartition("=")[2] for entry in self.identity.members)

    def load(self) -> None:
        """Read the identity from disk. Raises FailedPrecondition if it belongs to another member."""
        self.identity = load_identity(self.directory, name=self.entry, members=self.peer_entries)

    def attach(self, core: Core, transport: PeerTransport, wal: WriteAheadLog) -> None:
        """Take the parts of a member that has opened its log. A member that has joined before joins again."""
        self._core = core
        self.transport = transport
        self._wal = wal
        if self.identity is not None:
            core.join(may_vote=self.identity.may_vote, term_floor=self.identity.term_floor)

    def form_cluster_if_alone(self) -> None:
        if self.identity is None and len(self.members) == 1:
            name = self.config.name
            identity = Identity(cluster_id=new_cluster_id(self._rng), name=name, members=(name,))
            log.warning("raft_cluster_formed", cluster_id=identity.cluster_id, directory=str(self.directory))
            self._adopt_identity(identity)

    def greeting(self) -> Greeting:
        wal = self._wal
        origin, own_roster = "", self._proposal
        if self.identity is not None:
            origin, own_roster = self.identity.origin, self.identity.roster
        return Greeting(
            cluster_id=self.cluster_id,
            name=self.config.name,
            members=self.peer_entries,
            fresh=wal.fresh,
            term=wal.term,
            origin=origin,
            format=self.config.format,
            process=self.process,
            acknowledged=self._core.acknowledged,
            roster=own_roster,
        )

    def after_hello(self) -> None:
        self.formats |= {name: hello.format for name, hello in self.transport.greetings().items()}
        self._try_to_form_cluster()
        self._accept_replacement()
        self._check_for_lost_entries()

    def _check_for_lost_entries(self) -> None:
        """Become a learner if a peer remembers an acknowledgement of an entry that this member no longer has."""
        if self.identity is None or not self._ticker.running or not self._core.may_vote:
            return
        hellos = self.transport.greetings().values()
        for hello in hellos:
            if self._core.lacks(hello.acknowledged_index, hello.acknowledged_term):
                log.error(
                    "raft_entries_lost",
                    peer=hello.name,
                    acknowledged_index=hello.acknowledged_index,
                    last_index=self._wal.last_index,
                    reason="data-dir was restored from an old image, or the disk lost writes",
                    action="this master is a learner until it has caught up with a leader",
                )
                self._core.become_learner()
                floor = max(self.identity.term_floor, *(other.term for other in hellos))
                self._adopt_identity(msgspec.structs.replace(self.identity, may_vote=False, term_floor=floor))
                return

    def _try_to_form_cluster(self) -> None:
        if self.identity is not None or not self._ticker.running:
            return
        hellos = {self._entries[name]: hello for name, hello in self.transport.greetings().items()}
        identity = form(self.entry, self.peer_entries, hellos, self._rng)
        if identity is not None:
            self._adopt_identity(identity)
            return
        proposal = proposed_roster(self.entry, self.peer_entries, hellos)
        if proposal != self._proposal:
            self._proposal = proposal
            self.transport.resend_hello()

    def _accept_replacement(self) -> None:
        """Save the roster that a new machine proposes, and confirm it with a Hello."""
        if self.identity is None or not self._ticker.running:
            return
        for name, hello in self.transport.greetings().items():
            before = self.identity.roster
            if hello.cluster_id or not roster.accepts(self.entry, before, self.peer_entries, hello.roster):
                continue
            if self._save_identity(self.identity.with_roster(hello.roster)):
                old = ", ".join(entry for entry in before if entry not in hello.roster)
                log.warning("raft_member_replaced", old=old, new=self._entries[name])
                self.transport.resend_hello()
            return

    def _save_identity(self, identity: Identity) -> bool:
        """Save the identity. Return False if the disk has failed, which stops the member."""
        try:
            save_identity(self.directory, identity, fsync=self.config.fsync)
        except OSError as error:
            self._fail(error)
            return False
        self.identity = identity
        return True

    def _adopt_identity(self, identity: Identity) -> None:
        if not self._save_identity(identity):
            return
        self._core.join(may_vote=identity.may_vote, term_floor=identity.term_floor)
        log.info("raft_member_joined", cluster_id=identity.cluster_id, name=identity.name, may_vote=identity.may_vote)
        self.transport.resend_hello()
        self._ticker.request()

    def save_voting_right(self) -> None:
        """Record on disk that this member has caught up, so that it may still vote after a restart."""
        if self._core.may_vote and self.identity is not None and not self.identity.may_vote:
            self._adopt_identity(msgspec.structs.replace(self.identity, may_vote=True))
