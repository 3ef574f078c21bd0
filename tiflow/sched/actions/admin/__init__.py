"""The actions with which administrators and masters manage the cluster. No call passes through these modules.

- `projects` creates, changes and deletes projects.
- `tokens` adds and revokes tokens and certificates, and `open_join_window` admits executors that have no token yet.
- `logins` adds and ends the logins to the dashboard, and limits their number.
- `secrets` stores the secrets of jobs, and reseals them with a new key.
- `destinations` stores the destinations of alerts.
- `cluster` has the origin and the format of the cluster, its holds, and the acknowledgements of failures.

These actions do not check the rights of their callers; `tiflow.master.auth` has done that before they run.
"""
