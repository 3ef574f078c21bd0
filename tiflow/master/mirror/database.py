"""The optional metadata database. Only a master that has one imports this module, and with it SQLAlchemy."""

from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.mirror.mirror import Mirror
from tiflow.master.mirror.rebuild import Takeover
from tiflow.master.replica.replica import Replica
from tiflow.meta.tables import open_engine
from tiflow.spec.model import Millis


class MetadataDatabase:
    """This master's access to the optional metadata database. Raises InvalidArgument for invalid settings."""

    def __init__(self, replica: Replica, copy: ArchiveCopy) -> None:
        self._engine = open_engine(replica.config.metadata.url)  # it does not connect yet
        self._replica = replica
        self._copy = copy

    def mirror(self, term: int) -> Mirror:
        replica = self._replica
        return Mirror(self._engine, replica.raft.cluster_id, term, replica.machine, self._copy, self._kept_from_ms)

    def _kept_from_ms(self) -> Millis:
        """Return the time before which the database may delete jobs; 0 while this master's clock is in doubt."""
        replica = self._replica
        if not replica.clocks.is_trusted():
            return 0
        return replica.proposer.wall_ms() - replica.config.metadata.keep.ms

    def takeover(self) -> Takeover:
        replica = self._replica
        return Takeover(replica.config, self._engine, replica.raft.cluster_id, replica.machine, replica.proposer)
