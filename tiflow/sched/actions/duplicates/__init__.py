"""The rules that prevent duplicate jobs. `jobs.start` applies them in this order.

- `repeated_starts` protects against a request that a client sends again because it has received no answer.
- `unique_jobs` decides what happens if a job with the same id or `unique` key exists.
- `newest_arguments` updates a job that waits behind another job with its `unique` key.
"""
