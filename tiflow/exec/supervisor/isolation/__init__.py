"""Keeps tasks away from their executor and from each other (docs/operate/sandbox.md).

At startup, the agent process probes what the kernel offers, and `sandbox_levels.decide` selects the kernel features
that the configured level needs. The supervisor receives the resulting `Policy`. Each child of the supervisor
applies the policy to itself after the fork, before it runs any code of a task. A child cannot undo that.

    sandbox_levels  probes the kernel, and decides which mechanisms a level uses
    entry           applies the policy in a child, and caches what was built for a sandbox
    landlock        rules for files, signals and access to other processes
    namespaces      private mounts, pids, IPC and network
    container       makes an image the root file system of a task
    seccomp         refuses dangerous system calls

Each master and executor of a user lists its files in `private_paths`, which hides them even from running tasks.

A guarantee that the kernel cannot provide is logged and shown in the executor's labels. With `sandbox.require`, the
executor refuses to start instead (`tiflow.exec.sandboxes.confinement`).
"""
