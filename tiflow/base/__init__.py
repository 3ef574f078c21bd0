"""Small helpers that know nothing about jobs or clusters.

Every process uses this package, including clients on macOS and Windows, the supervisor and the worker processes.
Those processes must start quickly, so each module imports as little as it can, and this file imports nothing.

- `durations`, `sizes`, `addresses` and `toml` parse what users write. Their errors name the key, the value and the
  remedy, with the help of `text` and `suggestions`. `terminal` formats numbers for people.
- `files` writes files atomically. `shared_store` reads and writes the store of results that all executors share.
  `stderr` writes the final output of a process without blocking.
- `clock` is the wall clock, which tests replace. `ids` generates ids, and `parts` splits large data into messages.
- `bitsets` treats integers as sets of tasks. `context_variables` sets a variable for a block.
- `grpc_channel` is the one place that creates gRPC channels, and `threads` marks the threads of the client.
- `annotations` reads the signatures of user code, and `arguments` checks the arguments of public functions.
- `decoders` creates msgspec decoders, and `counting` measures encoded data without decoding it.
- `env_file` reads `.env`, `task_variables` has the variables that describe a task, and `paths` converts client paths.
- `secret_patterns` masks text that looks like a secret, and `output_masking` masks the values of known secrets.
- `startup` defers imports, and `systems` checks what this installation can do.

Helpers that only masters and executors need, such as logs, metrics and background tasks, are in `tiflow.daemon`.
"""
