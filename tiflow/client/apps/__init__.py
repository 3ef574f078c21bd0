"""Deploys and manages apps: `client.apps`. The records are in `tiflow.spec.deployed.apps`; see also decision 68.

A deploy (`manager.Apps.deploy`) takes these steps:

1. `settings` finds and checks `[tool.tiflow]`.
2. `code` uploads the files, and derives the id of the version from them. If that version is current, the deploy ends.
3. `check` imports the modules in a job on an executor, which returns a description of their functions.
4. `functions` converts the options of each function to a job.
5. One request makes the version current, together with its schedules and limits.
"""
