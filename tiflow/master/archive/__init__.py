"""The archive: the ended jobs that a master keeps on its disk, beside the replicated state.

A job passes through up to three places. It runs in the replicated state, in memory. A few minutes after its end, the
scheduler moves it to the *archive*, a SQLite file on every master. When it is old, or the archive is full, the
leader *expires* it. After that it exists only in the optional *mirror* (`tiflow.master.mirror`).

Every master runs the loop of `copy`, which writes the changes that the log announces into the master's own archive,
and fetches missing changes from other masters (`peers`).

The leader has one `archive.Archive` per term. It reads, deletes and unarchives jobs for requests, and expires
old jobs. `rows` converts the rows of a job to its record in the archive and in the mirror, and back.

`tiflow.master.api.cluster.storage` builds these parts and runs their loops.
"""
