"""The job type `replicate`: copies MySQL or MariaDB databases to another server, and follows their changes.

All state is in the target (`state`), and changes in the same transactions as the data. The job master (`job`) runs the
`prechecks` and declares two kinds of workers: a `follower` for each source, which applies its binary log from the
first moment on, and workers for `chunks`, which copy and check ranges of keys meanwhile. docs/decisions/0047 says why
that is correct.
"""
