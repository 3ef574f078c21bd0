"""The worker that applies the binary log of one source to the target.

`follower` reads the log and measures the `lag`. `continuity` rules out gaps in the log. `catalog` holds the tables,
and `review` finds them, creates them in the target and compares their definitions.

- Changed rows are collected in `transactions`, which form batches. `expressions` filters the rows, `changes`
  turns a batch into a few statements, and `lanes` writes these statements on several connections.
- Schema changes are parsed and translated by `ddl`, and repeated in the target by `schema_changes`.
- Other statements are not repeated. `writes` finds the tables that must be checked because of them.
"""
