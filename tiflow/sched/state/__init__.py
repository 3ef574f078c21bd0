"""The data of the scheduler: commands, records, tables and snapshots.

What is stored:

- `commands` defines the entries of the Raft log, and `model` and `events` define the frozen records of the state.
  `rounds` defines the records of running gangs.
- `bounds` holds the bounds that handlers use. They are a part of the state, so that all masters use the same values.
- `schema` declares the values and the plain tables. Add new state there.
- `tables.Tables` adds the other tables, the indexes and the queries. Handlers receive this class, and only read it.
- `result_table`, `step_table`, `archived_jobs` and `attempt_log` implement the tables and rows that have a structure
  of their own.
- `deferred` holds the jobs that are far from running in a compact form, with `sorted_rows` for its indexes.

How it changes:

1. A handler writes new versions of records to a `draft.Draft`. If the handler raises, the draft is dropped.
2. `commit.State`, the writable subclass of `Tables`, writes the draft and updates the indexes.
3. `digest` adds the changes to a running checksum, which the masters compare.

`snapshot` encodes the values and tables, but no indexes: they are rebuilt after a snapshot is loaded.

Three helpers are shared with the layers above: `room` for the free slots and resources
of an executor, `shared_workers` for the processes that async calls share, and `quota` for what a project
uses and may use.
"""
