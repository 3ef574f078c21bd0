"""Code that all commands share.

- `command` defines the base classes. They add the output and connection `options` to each command, and repeat the
  command for --watch (`watch`).
- `connection` creates the client from these options, and `outage` explains why the client is waiting for a leader.
- `names`, `paths` and `tasks` define argument types. Shell completion asks the cluster for names.
- `no_pickles` keeps the code of executors and other users from running in a command.
- `several` runs a command once for each of several names, and `job_file` applies --set to a job file.

Everything is printed through `output`, which escapes control characters, because job ids, errors and logs are written
by other people. Tables are drawn by rich on a terminal. In a pipe they are plain text, and rich is not imported.
"""
