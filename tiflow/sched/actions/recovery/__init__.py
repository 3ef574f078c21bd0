"""Recovers jobs from the copies that are kept outside of the state, and time from the clocks of the masters.

- `unarchiving` returns a job that has ended from the archive, so that it can be retried or adopted.
- `rebuild` restores the unfinished jobs of a lost cluster from the metadata database.

Both receive the rows of a job by table, as `machine.rows_of_job` returns them. The job keeps its uid, which no
cluster issues twice, and so it also keeps its idempotency key. What the rows refer to may have been deleted in the
meantime: `code` restores templates, releases and limits, and `sources` deals with the sources of inputs.

`backups` fails the calls that must not run again after a backup was restored.

`outages` counts the time in which the cluster has had no leader, and `long_leases` lets attempts outlast that time.
"""
