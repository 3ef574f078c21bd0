"""The records that describe jobs, tasks, executors and masters to users, and the rules that derive them.

Masters create the records in `tiflow.master.views`, and clients return them unchanged: from the Python API, and as
JSON from the command line. A new field needs a default, which clients see when an older master answers. Clients
ignore fields that they do not know.

`records` has the main records, and most other modules have the records of one subject. `health`, `alerts` and
`upgrade` judge a cluster by what its masters report, and `stale` adapts the replies of followers.
"""
