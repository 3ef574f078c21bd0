"""Lets a new cluster take over the database of a lost cluster, with its unfinished jobs. All functions block."""

from collections.abc import Mapping
from typing import Final

import sqlalchemy as sa
from msgspec import Struct

from tiflow.errors import FailedPrecondition
from tiflow.meta import schema
from tiflow.meta.queries import History
from tiflow.meta.records import JobRow
from tiflow.meta.tables import JOBS, PROJECTION, TABLES_OF_A_JOB, TERMINAL
from tiflow.meta.writer import read_projection
from tiflow.sched.state.model import JobState

#: Gap between the last known revision of the lost cluster and the first revision of the new cluster. The lost cluster
#: may have used uids that the database does not know. These uids must not be reused, because executors may still keep
#: results under them.
REVISIONS_BEYOND: Final = 1_000_000_000


class LostCluster(Struct, frozen=True):
    """What the database contains about a lost cluster."""

    cluster_id: str
    revision: int
    jobs: list[JobRow]  #: unfinished jobs, the oldest first
    origin: str  #: see `State.origin`
    next_fence: int  #: `State.next_placement`

    @property
    def floor(self) -> int:
        """The first revision of the new cluster."""
        return self.revision + REVISIONS_BEYOND


def find(engine: sa.Engine, own_id: str, *, required: bool = True) -> LostCluster | None:
    """Return the lost cluster that owns the database, or None if the database already belongs to this cluster.

    Raises FailedPrecondition if the database does not belong to any cluster yet and `required` is set. Also raises
    UnknownSchema, SQLAlchemyError and Unavailable.
    """
    schema.ensure(engine)
    found = read_projection(engine)
    if found is None:
        if not required:
            return None
        raise FailedPrecondition(
            "--restore-from-metadata: the database does not belong to a cluster yet; check [metadata] url, or start "
            "without this option"
        )
    cluster_id, position = found
    if cluster_id == own_id:
        return None
    with engine.connect() as connection:
        origin, next_fence = connection.execute(sa.select(PROJECTION.c.origin, PROJECTION.c.next_fence)).one()
    jobs = History(engine, cluster_id).unfinished()
    return LostCluster(cluster_id, position.revision, jobs, origin, next_fence)


def foreign_jobs(engine: sa.Engine, own_id: str) -> int:
    """Count the unfinished jobs, if the database belongs to another cluster. Only reads. Raises SQLAlchemyError."""
    if schema.current(engine) not in schema.known():
        return 0
    found = read_projection(engine)
    if found is None or found[0] == own_id:
        return 0
    unfinished = sa.select(sa.func.count()).where(JOBS.c.state.not_in(TERMINAL))
    with engine.connect() as connection:
        return connection.execute(unfinished).scalar_one()


def adopt(engine: sa.Engine, lost: LostCluster, own_id: str, uids: Mapping[int, int]) -> bool:
    """Assign the database to this cluster, at revision `lost.floor`. Return False if another cluster was faster.

    Args:
        uids: Maps the old uid of each restored job to its new uid. The job's rows move to the new uid. Jobs that are
            missing here are marked as failed.
    """
    with engine.begin() as connection:
        # after this, masters of the lost cluster can no longer write
        swapped = connection.execute(
            PROJECTION.update()
            .where(PROJECTION.c.cluster_id == lost.cluster_id, PROJECTION.c.revision == lost.revision)
            .values(cluster_id=own_id, history="", term=0, revision=lost.floor, archived=0)
        )
        if swapped.rowcount != 1:
            return False
        for row in lost.jobs:
            if row.uid not in uids:  # the job could not be restored: keep its rows for inspection
                connection.execute(JOBS.update().where(JOBS.c.uid == row.uid).values(state=str(JobState.FAILED)))
        for old, new in uids.items():
            for table in TABLES_OF_A_JOB:
                connection.execute(table.update().where(table.c.uid == old).values(uid=new))
    return True
