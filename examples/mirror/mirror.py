"""Mirrors a table: copies it in chunks, then follows its changes forever. README.md shows how to run it."""

from functools import cached_property

import sqlalchemy as sa

from tiflow.framework import Partitioned, ranges

CHUNK_ROWS = 500
CHANGES = sa.table("changes", sa.column("seq"), sa.column("id"))  # filled by the triggers in setup.sql


class Mirror(Partitioned):
    updatable = ("source", "target")  # for a new password or address of the same database
    poll_s = 0.2
    step_timeout_s = 20

    @classmethod
    def check(cls, config):
        for key in ("source", "target", "table"):
            if not isinstance(config.get(key), str):
                raise ValueError(f"{key}: is missing; see mirror.toml")

    def target_url(self):
        return self.config["target"]

    @cached_property
    def source(self):
        return sa.create_engine(self.config["source"], isolation_level="AUTOCOMMIT").connect()

    @cached_property
    def table(self):
        return sa.Table(self.config["table"], sa.MetaData(), autoload_with=self.source)

    def partitions(self):
        parts = ranges(0, self.source.scalar(sa.func.max(self.table.c.id)) or 0, 16)
        parts[0][0], parts[-1][1] = -(2**63), 2**63  # new rows may have any id
        return parts

    def step(self, partition, cursor):
        start, stop = partition
        cursor = cursor or {"next": start}
        if "next" in cursor:
            rows = self.copy(self.table.c.id.between(cursor["next"], stop - 1))
            return {"next": rows[-1]["id"] + 1} if rows else {"applied": []}
        # Applied changes are deleted. A position would miss a change that commits after one with a higher seq.
        self.source.execute(CHANGES.delete().where(CHANGES.c.seq.in_(cursor["applied"])))
        own = CHANGES.select().where(CHANGES.c.id.between(start, stop - 1))
        changes = self.source.execute(own.order_by("seq").limit(CHUNK_ROWS)).all()
        changed = self.table.c.id.in_([change.id for change in changes])
        self.target.execute(self.table.delete().where(changed))
        self.copy(changed)
        return {"applied": [change.seq for change in changes]}

    def copy(self, condition):
        query = self.table.select().where(condition).order_by("id").limit(CHUNK_ROWS)
        if rows := self.source.execute(query).mappings().all():
            self.target.execute(self.table.insert(), rows)
        return rows
