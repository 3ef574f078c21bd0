"""The environments in which tasks with `env` run.

cache     which environments an executor has; the step that prepares assignments
build     runs uv in a box
backend   installs the metadata of local projects
index     where uv finds packages
relay     keeps the password of an index from builds
trees     moves an environment out of its box
entry     switches a worker process to an environment
apart     keeps the dependencies of tiflow apart from the packages of the environment
"""
