"""The worker that applies the binary log of one source to the target.

`follower` reads the log and measures the `lag`. Its `continuity` rules out gaps. Its `catalog` has the tables,
which the `review` finds, creates in the target and compares.

- Changed rows are collected in `transactions`, and these in batches. `expressions` filters the rows, `changes`
  turns a batch into a few statements, and `lanes` writes these statements on several connections.
- Schema changes are parsed and translated by `ddl`, and repeated in the target by `schema_changes`.
- Other statements are not repeated. `writes` finds the tables that must be checked because of them.
"""
