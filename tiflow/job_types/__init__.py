"""The job types that are part of tiflow.

A job type is a program for long-running jobs, written with the base classes in `tiflow.framework`. Its code runs on
executors, in the processes of the job master and the workers. Clients import a job type only to check a config.

`fake` is the only built-in type. It exists to test clusters: its workers count the changes of a small key-value
store, so lost or doubled work shows as a wrong count. `tiflow.chaos` runs such jobs while a cluster is disturbed.

- `fake.job` defines the job master and the workers, and `fake.config` defines their settings.
- `fake.source` is the key-value store. Workers read it through `fake.watch`, in the formats of `fake.protocol`.
- `fake.judge` compares the counts of the workers with the counts of the store.

Other job types are separate distributions, which register themselves with entry points (docs/reference/job-types.md).
`tiflow.framework.types` finds both kinds by name.
"""
