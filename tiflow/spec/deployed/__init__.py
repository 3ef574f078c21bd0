"""Deployed apps, and calls of their functions by name.

`apps` defines the records of a deployed version. `signatures` describes the parameters of its functions, so that a
master can check a call without the code, and `json_arguments` uses these descriptions to convert JSON. `calls` binds
a job to the current version of its app, and `call_options` applies the caller's options on top.
"""
