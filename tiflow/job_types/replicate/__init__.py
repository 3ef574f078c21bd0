"""The job type `replicate`: copies MySQL or MariaDB databases to another server, and follows their changes.

All state is in the target (`state`), and changes in the same transactions as the data. The job master (`job`) runs
the `prechecks` and declares two kinds of workers:

- A `follower` for each source applies its binary log (`binlog`) from the first moment on: rows through `changes` and
  `lanes`, statements through `ddl` and `schema_changes`. Its `catalog` finds the tables.
- Workers for `chunks` copy (`copying`) and check (`checking`) ranges of keys meanwhile.

docs/decisions/0047-replicate.md says why that is correct.
"""
