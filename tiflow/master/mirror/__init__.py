"""The mirror: the optional copy of job metadata in MySQL. Its tables and queries are in `tiflow.meta`.

`database` opens it. `mirror` reads expired jobs from there, and `mirror_source` tells the projector what to write. A
job expires from the archive only after the mirror has confirmed storing it. `erasure` keeps the arguments of ended
jobs out of the mirror.

After the loss of all disks, `rebuild` restores the unfinished jobs from the mirror, and `rebuild_report` lists what
that has lost.
"""
