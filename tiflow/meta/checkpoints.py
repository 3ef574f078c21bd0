"""Checkpoints in the metadata database, fenced there: a late write of a replaced attempt always fails, no matter
which leader sends it. All functions block: call them in a thread.

Each transaction also checks the row in `projection`. A database of another cluster is neither read nor written. The
same holds for a database whose revision is lower than its leader has seen: it was reverted, including its fences. The
leader first raises them again (`raise_fences`), since the replicated state has the attempts.

The fence of a holder (a job master or worker) is the row `job_fences(uid, holder, attempt, term)`. An attempt raises
it, through the leader of a term, before it reads or writes anything, while the row of its job is locked. Each write
locks the fence and must find its own attempt and term there. So an older value of the same attempt, which a deposed
leader is still writing, fails too. Both rows are deleted with the job, so nothing can be written for a deleted job.

Source: Kleppmann, "How to do distributed locking" (2016): fencing tokens, checked by the storage.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import asdict
from sqlalchemy.dialects import mysql, sqlite

from tiflow.errors import FailedPrecondition, TiflowError, Unavailable
from tiflow.meta.records import Fence
from tiflow.meta.tables import JOB_CHECKPOINTS, JOB_FENCES, JOBS, PROJECTION
from tiflow.meta.writer import CHUNK_ROWS, upsert
from tiflow.sched.apply.checkpoints import COPIED, replaced
from tiflow.spec.model import Millis
from tiflow.spec.views import Checkpoint

VALUE_BYTES_MAX: Final = 4 << 20
KEYS_MAX: Final = 10_000  #: maximum number of checkpoints per job
PAGE_MAX: Final = 1_000


class Holder(Struct, frozen=True):
    """The job master or worker that reads and writes checkpoints."""

    uid: int  #: uid of the job
    name: str  #: name of the worker; "": the job master
    attempt: int  #: from 1; 0: read-only, does not fence other attempts


class Write(Struct, frozen=True):
    holder: Holder
    key: str
    value: bytes | None  #: None: delete the checkpoint
    at_ms: Millis


Verdict: TypeAlias = TiflowError | None


class ForeignDatabase(Unavailable):
    """The database belongs to another cluster: it is neither read nor written."""


class DatabaseReverted(Unavailable):
    """The database is at a lower revision than before: it is neither read nor written until its fences are raised."""


class Checkpoints:
    """The checkpoints, as the leader of one term accesses them. `floor` is the highest revision at which the database
    was seen since its fences were raised. Methods raise ForeignDatabase, DatabaseReverted, or SQLAlchemyError if the
    database fails; then nothing was written."""

    def __init__(self, engine: sa.Engine, cluster_id: str, term: int) -> None:
        self._engine = engine
        self._cluster_id = cluster_id
        self._term = term
        self._upsert = partial(upsert, engine.dialect.name)
        self._raise_statement = _raise_statement(engine.dialect.name)

    def raise_fences(self, revision: int, fences: Sequence[Fence]) -> bool:
        """Raise fences to these attempts and this term; none is lowered. Return False if the database is not at
        `revision`."""
        with self._engine.begin() as connection:
            here = PROJECTION.update().where(
                PROJECTION.c.revision == revision, PROJECTION.c.cluster_id == self._cluster_id
            )
            if connection.execute(here.values(revision=PROJECTION.c.revision)).rowcount != 1:  # locks
                return False
            for first in range(0, len(fences), CHUNK_ROWS):
                part = fences[first : first + CHUNK_ROWS]
                connection.execute(self._raise_statement, [asdict(fence) | {"term": self._term} for fence in part])
        return True

    def raise_fence(self, holder: Holder, floor: int = 0) -> None:
        """Raise the fence of the holder to its attempt and this term. Raises FailedPrecondition (a later attempt has
        replaced it), Unavailable (the database does not have the job yet, or another leader has taken over)."""
        row = {"uid": holder.uid, "holder": holder.name, "attempt": holder.attempt, "term": self._term}
        with self._engine.begin() as connection:
            self._lock_job(connection, holder.uid, floor)
            connection.execute(self._raise_statement, row)
            query = sa.select(JOB_FENCES.c.attempt, JOB_FENCES.c.term).where(
                JOB_FENCES.c.uid == holder.uid, JOB_FENCES.c.holder == holder.name
            )
            attempt, term = connection.execute(query).one()
        if (refused := self._refusal(holder, (attempt, term))) is not None:
            raise refused

    def copy(self, from_uid: int, uid: int, floor: int = 0) -> None:
        """Copy all checkpoints of a job to a new one, unless that was done before. Raises FailedPrecondition (the old
        job was deleted), Unavailable (the database does not have the new job yet)."""
        table, fences = JOB_CHECKPOINTS.c, JOB_FENCES.c
        with self._engine.begin() as connection:
            self._lock_job(connection, uid, floor)
            if connection.scalar(sa.select(fences.uid).where(fences.uid == uid, fences.holder == COPIED)):
                return
            if connection.execute(JOBS.update().where(JOBS.c.uid == from_uid).values(uid=from_uid)).rowcount != 1:
                raise FailedPrecondition("the job to continue from was deleted before its checkpoints were copied")
            rows = sa.select(sa.literal(uid), table.key, table.value, table.attempt, table.updated_at_ms)
            connection.execute(JOB_CHECKPOINTS.insert().from_select(list(table), rows.where(table.uid == from_uid)))
            connection.execute(JOB_FENCES.insert().values(uid=uid, holder=COPIED, attempt=0, term=self._term))

    def _lock_job(self, connection: sa.Connection, uid: int, floor: int) -> None:
        # begin with a write, because it locks on SQLite, too
        job = connection.execute(JOBS.update().where(JOBS.c.uid == uid).values(uid=uid))
        self._check_projection(connection, floor)
        if job.rowcount != 1:
            raise Unavailable(f"the metadata database does not have the job with uid {uid} yet")

    def write(self, writes: Sequence[Write], floor: int = 0) -> list[Verdict]:
        """Write all in one transaction, in order, and durably. Return for each write why it was refused, or None."""
        keys = sorted({(write.holder.uid, write.holder.name) for write in writes})
        mine = sa.tuple_(JOB_FENCES.c.uid, JOB_FENCES.c.holder).in_(keys)
        with self._engine.begin() as connection:
            connection.execute(JOB_FENCES.update().where(mine).values(attempt=JOB_FENCES.c.attempt))  # locks
            # check this after locking: a cluster that takes over the database waits for these locks
            self._check_projection(connection, floor)
            columns = (JOB_FENCES.c.uid, JOB_FENCES.c.holder, JOB_FENCES.c.attempt, JOB_FENCES.c.term)
            fences = {
                (uid, name): (attempt, term)
                for uid, name, attempt, term in connection.execute(sa.select(*columns).where(mine))
            }
            verdicts = [
                self._refusal(write.holder, fences.get((write.holder.uid, write.holder.name))) for write in writes
            ]
            last = {
                (write.holder.uid, write.key): write
                for write, refused in zip(writes, verdicts, strict=True)
                if refused is None
            }
            puts = [_row(write) for write in last.values() if write.value is not None]
            deletions = [(uid, key) for (uid, key), write in last.items() if write.value is None]
            if puts:
                connection.execute(self._upsert(JOB_CHECKPOINTS), puts)
            if deletions:
                named = sa.tuple_(JOB_CHECKPOINTS.c.uid, JOB_CHECKPOINTS.c.key).in_(deletions)
                connection.execute(JOB_CHECKPOINTS.delete().where(named))
        return verdicts

    def _refusal(self, holder: Holder, current: tuple[int, int] | None) -> Verdict:
        """Return why the holder may not write. `current` is the attempt and the term of its fence; None: there is no
        fence."""
        if current is None:
            return FailedPrecondition(f"job with uid {holder.uid} not found: it was deleted")
        attempt, term = current
        if attempt != holder.attempt:
            return replaced(holder.name, holder.attempt, attempt)
        return None if term == self._term else Unavailable(f"the leader of term {term} has taken over; try again")

    def _check_projection(self, connection: sa.Connection, floor: int) -> None:
        found = connection.execute(sa.select(PROJECTION.c.cluster_id, PROJECTION.c.revision)).one_or_none()
        if found is None or found.cluster_id != self._cluster_id:
            owner = f"cluster {found.cluster_id}" if found is not None else "no cluster yet"
            raise ForeignDatabase(f"the metadata database belongs to {owner}, but this is {self._cluster_id}")
        if found.revision < floor:
            raise DatabaseReverted(f"the metadata database was reverted from revision {floor} to {found.revision}")

    def get(self, uid: int, key: str, floor: int = 0) -> Checkpoint | None:
        table = JOB_CHECKPOINTS.c
        query = sa.select(table.key, table.value, table.attempt, table.updated_at_ms)
        with self._engine.connect() as connection:
            self._check_projection(connection, floor)
            row = connection.execute(query.where(table.uid == uid, table.key == key)).one_or_none()
        if row is None:
            return None
        return Checkpoint(row.key, row.value, len(row.value), row.attempt, row.updated_at_ms)

    def list(
        self, uid: int, *, prefix: str = "", after: str = "", limit: int = PAGE_MAX, floor: int = 0
    ) -> Sequence[Checkpoint]:
        """Return checkpoints without their values, ordered by key. `after` is the last key of the previous page."""
        table = JOB_CHECKPOINTS.c
        query = sa.select(table.key, sa.func.length(table.value), table.attempt, table.updated_at_ms)
        query = query.where(table.uid == uid, table.key > after)
        if prefix:
            query = query.where(table.key >= prefix, sa.func.substr(table.key, 1, len(prefix)) == prefix)
        with self._engine.connect() as connection:
            self._check_projection(connection, floor)
            rows = connection.execute(query.order_by(table.key).limit(min(limit, PAGE_MAX))).all()
        return [Checkpoint(key, b"", size, attempt, at_ms) for key, size, attempt, at_ms in rows]

    def count(self, uid: int, floor: int = 0) -> int:
        query = sa.select(sa.func.count()).where(JOB_CHECKPOINTS.c.uid == uid)
        with self._engine.connect() as connection:
            self._check_projection(connection, floor)
            return int(connection.scalar(query) or 0)


def _row(write: Write) -> dict[str, object]:
    return {
        "uid": write.holder.uid,
        "key": write.key,
        "value": write.value,
        "attempt": write.holder.attempt,
        "updated_at_ms": write.at_ms,
    }


def _raise_statement(dialect: str) -> sa.Insert:
    """Return the statement that raises a fence and never lowers it."""
    current = JOB_FENCES.c
    if dialect == "sqlite":
        lite = sqlite.insert(JOB_FENCES)
        return lite.on_conflict_do_update(
            index_elements=[current.uid, current.holder],
            set_={
                "term": _higher_term(lite.excluded),
                "attempt": sa.func.max(current.attempt, lite.excluded.attempt),
            },
        )
    insert = mysql.insert(JOB_FENCES)
    # the order matters: in MySQL, later assignments see the results of earlier ones
    return insert.on_duplicate_key_update(
        [
            ("term", _higher_term(insert.inserted)),
            ("attempt", sa.func.greatest(current.attempt, insert.inserted.attempt)),
        ]
    )


def _higher_term(new: Any) -> sa.Case[int]:
    """Return the term of the higher attempt; for equal attempts, the higher term."""
    current = JOB_FENCES.c
    return sa.case(
        (new.attempt > current.attempt, new.term),
        (sa.and_(new.attempt == current.attempt, new.term > current.term), new.term),
        else_=current.term,
    )
