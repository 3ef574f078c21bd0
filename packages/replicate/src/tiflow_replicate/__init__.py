"""The job type `replicate` (beta): copies MySQL or MariaDB databases to another server, and follows their changes.

This package is a plug-in. Its entry points add a job type (`job`), the command `tiflow replicate` (`cli`) and a
dashboard panel (`panel.js`) to tiflow. It imports only tiflow's public names.

The state of a replication (`state`) is stored in the target database, and changes in the same transactions as the
data. The job master (`job`) runs the `prechecks`, reports the `status`, and declares two kinds of workers
(`members`):

- One worker for each source applies the source's binary log to the target (`follow`). It starts before the copy.
  The package `binlog` reads and decodes the log.
- Meanwhile, a pool of workers copies and checks the tables in ranges of keys (`chunks`).

A table is trusted only after its `definitions` have been compared and its rows checked. When a follower cannot apply
a change as rows, it records a "doubt" on the table, and the job master starts another check (`verification`).
`user_requests` handles explicit checks and the cut-over. The cut-over also copies the stored `objects`.

The workers share the remaining modules: the settings (`config`) and the `rules` that select and rename tables,
connections (`database`), the definitions of `tables` and `columns`, a tokenizer for `sql`, and the errors that make
a replication wait (`problems`).

docs/contributing/decisions/0047-replicate.md explains why it is correct to copy and to follow at the same time.
"""
