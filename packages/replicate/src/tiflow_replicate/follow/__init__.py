"""The worker that applies the binary log of one source to the target.

`follower` reads the log and measures the `lag`. Its `catalog` finds the tables and creates them in the target.

- Changed rows are collected in batches. `expressions` filters the rows, `changes` turns a batch into a few
  statements, and `lanes` writes these statements on several connections.
- Schema changes are parsed and translated by `ddl`, and repeated in the target by `schema_changes`.
"""
