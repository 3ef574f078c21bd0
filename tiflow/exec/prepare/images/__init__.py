"""Provides the images of tasks with the option `image` (docs/guides/containers.md, decisions/sandbox.md).

The engine, podman or Docker, only pulls images and exports their files. It never runs a container: a child of the
supervisor enters the unpacked files itself (`tiflow.exec.supervisor.isolation.container`), so everything that ends a
task also ends its container.

    cache      the step of the preparation: checks the name, shares pulls, and removes unused images
    pull       the process that calls the engine and unpacks an image
    contents   the variables and mounts that a container gets from its executor
"""
