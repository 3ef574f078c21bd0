"""Deployed apps, and calls of their functions by name.

`apps` defines the records of a deployed version. `signatures` describes the parameters of its functions, so that a
master can check a call without the code, and `json_arguments` uses these descriptions to convert JSON. `calls`
checks and describes the arguments of a call, and `call_options` checks and records the caller's options.
`unique_keys` fills in the placeholders of a function's `unique` key. `description` defines what the check of a deploy
reports about a new version. `celery_messages` has the catalog of a Celery app, and checks that a message is data.
`model_fields` keeps the unset fields of a pydantic model unset in data. `interpreters` records that a version may run
in its own interpreter.
"""
