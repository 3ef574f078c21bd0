"""The Python environments of tasks with `packages`. The agent process directs the builds, which run in sandboxes.

`Environments` in `cache.py` is a step of the preparation. It identifies an environment by its project and packages,
and builds each one once. Packages can run code when they are installed, so uv runs like a task, as a child of the
supervisor. The finished directory is made read-only and moved to `public/envs/`, from which the least recently used
environments are removed.

    cache         finds, builds and evicts environments, and limits the time and space of builds
    build         runs uv in a sandbox
    index         tells uv where to find packages
    index_proxy   a separate process through which a build reads an index without learning its password
    backend       the build backend of local projects, which installs only their metadata
    trees         moves a finished environment out of its sandbox
    client_packages   checks or adds the dependencies of tiflow, in the interpreter of an app's environment

An app starts its environment's interpreter in `tiflow.exec.worker.interpreter_entry`. The worker process of a script
switches to its environment in `tiflow.exec.worker.env_entry`.
"""
