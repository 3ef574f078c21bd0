"""The history of jobs: what a master keeps on its disk, beside the replicated state.

A job passes through up to three places. It runs in the replicated state, in memory. A few minutes after its end, the
scheduler moves it to the *archive*, a SQLite file on every master. When it is old, or the archive is full, the
leader *expires* it. After that it exists only in the *mirror*, the optional metadata database.

Every master runs the loop of `copy`, which writes the changes that the log announces into the master's own archive,
and fetches missing changes from other masters (`peers`).

The leader has one `archive.Archive` per term. It reads, deletes and unarchives jobs for requests, and expires
old jobs. With a metadata `database`, `mirror` reads expired jobs from there, and
`mirror_source` tells the projector (`tiflow.meta`) what to write. A job expires only after the mirror has confirmed
storing the job. `rows` converts the rows of a job to its record in the archive and in the mirror, and back.
`erasure` keeps the arguments of ended jobs out of the mirror.

There are two ways to recover from the loss of all disks. `backup` writes and restores a file with the state, the
archive and the needed blobs, which `backup_blobs` reads from their holders. `scheduled_backups` and
`backup_download` deliver the file, and `backup_check` names the jobs that could not continue after its restore.
`rebuild` restores the unfinished jobs from the mirror, and `rebuild_report` lists what that has lost.

`tiflow.master.api.cluster.storage` builds these parts and runs their loops.
"""
