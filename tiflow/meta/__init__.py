"""Jobs in SQL tables: everything that a master stores outside its log.

Jobs are stored in the same form in two places:

- Each master has the *archive*, a SQLite file with the ended jobs that have left the replicated state
  (`archive_file`, `archive_schema`). Masters copy the archive from each other, and into backups, in pages.
  `archive_expiry` chooses the jobs that leave the archive, in the order of `archive_ranks`. `archive_blobs` tells the
  leader about their blobs.
- The optional *metadata database*, usually MySQL, is a mirror (`tables`). It contains every job, running or ended,
  but without results and steps. It keeps jobs for longer than the masters do.

A job is stored as one of the `records`: a row for lists and filters, its encoded rows from the state, and code that
it shares with other jobs. `job_records` reads and writes records, and `queries` searches either place, with the
index in `job_terms`. All three use plain `sql`, which `connection` adapts to the mirror, so that a master without a
mirror never loads SQLAlchemy.

Only the leader writes to the mirror: the `projector` asks its source what has changed, and `writer` stores these
changes together with the new position in one transaction. Scheduling never waits for the mirror.

After a cluster has lost all its disks, `rebuild` finds the unfinished jobs in the mirror and assigns the database to
the new cluster. `schema` creates and migrates the tables of the mirror with the scripts in `migrations`.

This package knows nothing about Raft or requests; `tiflow.master.archive` connects it to them. Except for the
projector, all functions block, so callers run them in threads.
"""
