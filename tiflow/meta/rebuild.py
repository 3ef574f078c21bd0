"""Lets a new cluster take over the database of a lost cluster, with its unfinished jobs. All functions block."""

from collections.abc import Sequence

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import asdict

from tiflow.errors import FailedPrecondition
from tiflow.meta import schema
from tiflow.meta.records import Position
from tiflow.meta.sql import UNFINISHED, chunks
from tiflow.meta.tables import JOBS, PROJECTION
from tiflow.meta.writer import read_projection


class LostCluster(Struct, frozen=True):
    """What the database contains about a lost cluster."""

    cluster_id: str
    writes: int  #: see `Position`
    origin: str  #: see `Cluster.origin`
    next_fence: int  #: `State.next_uid`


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
    if found.cluster_id == own_id:
        return None
    return LostCluster(found.cluster_id, found.writes, found.origin, found.next_fence)


def foreign_jobs(engine: sa.Engine, own_id: str) -> int:
    """Count the unfinished jobs, if the database belongs to another cluster. Only reads. Raises SQLAlchemyError."""
    if schema.current(engine) not in schema.known():
        return 0
    found = read_projection(engine)
    if found is None or found.cluster_id == own_id:
        return 0
    unfinished = sa.select(sa.func.count()).where(JOBS.c.state.in_(UNFINISHED))
    with engine.connect() as connection:
        return connection.execute(unfinished).scalar_one()


def adopt(engine: sa.Engine, lost: LostCluster, own_id: str, unrestored: Sequence[int]) -> bool:
    """Assign the database to this cluster. Return False if the database has changed since `find`.

    Args:
        unrestored: The uids of the jobs that could not be restored. They are marked as failed, and their rows stay
            for inspection.
    """
    with engine.begin() as connection:
        # after this, masters of the lost cluster can no longer write
        swapped = connection.execute(
            PROJECTION.update()
            .where(PROJECTION.c.cluster_id == lost.cluster_id, PROJECTION.c.writes == lost.writes)
            .values(cluster_id=own_id, history="", term=0, **asdict(Position()))
        )
        if swapped.rowcount != 1:
            return False
        for part in chunks(unrestored):
            connection.execute(JOBS.update().where(JOBS.c.uid.in_(part)).values(state="failed"))
    return True
