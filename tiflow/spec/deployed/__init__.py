"""Apps, and the calls that name their functions.

`apps` has the records of a deployed version. `signatures` describes the parameters of its functions, so that a master
can check a call without having the code, and `json_arguments` converts JSON by these descriptions. `calls` binds a
job to the current version of its app, and `call_options` puts the caller's options on top.
"""
