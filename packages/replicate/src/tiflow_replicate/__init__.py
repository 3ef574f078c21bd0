"""The job type `replicate` (beta): copies MySQL or MariaDB databases to another server, and follows their changes.

This package is a plug-in. Its entry points give tiflow a job type (`job`), the command `tiflow replicate` (`cli`),
and a panel for the dashboard (`panel.js`). It imports only the public names of tiflow.

The state of a replication (`state`) is stored in the target database, and changes in the same transactions as the
data. The job master (`job`) runs the `prechecks`, reports the `status`, and declares two kinds of workers
(`members`):

- One worker for each source applies the source's binary log to the target (`follow`). It starts before the copy.
  The package `binlog` reads and decodes the log.
- Meanwhile, a pool of workers copies and checks the tables in ranges of keys (`chunks`).

A table is trusted only after its `definitions` were compared and its rows were checked. Whatever a follower cannot
apply as rows is a doubt, for which the job master begins another check (`verification`). Explicit checks and the
cut-over are `user_requests`; the cut-over also copies the stored `objects`.

The workers share the remaining modules: the settings (`config`) and the `rules` that select and rename tables,
connections (`database`), the definitions of `tables` and `columns`, a tokenizer for `sql`, and the errors that make
a replication wait (`problems`).

docs/decisions/0047-replicate.md explains why it is correct to copy and to follow at the same time.
"""
