"""What all commands share.

`command` has the base classes. They add the `options` for the output and the connection to each command, and repeat a
command for --watch (`watch`). `connection` creates the client from these options, and `outage` explains why the
client is waiting for a leader. `names`, `paths` and `tasks` are the types of arguments; the shell completes names by
asking the cluster. `several` runs a command for each of several names, and `job_file` applies --set to a job file.

Everything is printed through `output`, which escapes control characters, because job ids, errors and logs are written
by other people. Tables are drawn by rich on a terminal. In a pipe they are plain text, and rich is not imported.
"""
