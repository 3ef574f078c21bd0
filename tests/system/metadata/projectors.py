"""Runs projectors, and reads what they have written to the database."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import sqlalchemy as sa

from tests.system.metadata.conftest import (
    CLUSTER,
)
from tiflow.meta.projector import ChangeSource, Projector
from tiflow.meta.records import JobRow
from tiflow.meta.tables import JOBS, open_engine
from tiflow.meta.writer import MirrorWriter

WITHIN_S = 30.0


def projector_of(url: str, source: ChangeSource, cluster_id: str = CLUSTER, *, term: int = 1) -> Projector:
    return Projector(open_engine(url), cluster_id, term, source)


def store_of(url: str, cluster_id: str = CLUSTER, *, term: int = 1) -> MirrorWriter:
    return MirrorWriter(open_engine(url), cluster_id, term)


@asynccontextmanager
async def running(*projectors: Projector) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(projector.run()) for projector in projectors]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        for projector in projectors:
            projector._store._engine.dispose()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WITHIN_S):
        while not condition():  # noqa: ASYNC110  the projector has no event for this
            await asyncio.sleep(0.005)


def in_database(url: str) -> dict[int, JobRow]:
    engine = open_engine(url)
    try:
        with engine.connect() as connection:
            rows = connection.execute(sa.select(*(JOBS.c[name] for name in JobRow.__struct_fields__))).mappings()
            return {row["uid"]: JobRow(**row) for row in rows}
    finally:
        engine.dispose()
