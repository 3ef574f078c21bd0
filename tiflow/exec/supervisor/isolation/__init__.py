"""Keeps tasks away from their executor and from each other (docs/operate/sandbox.md).

Unix users separate the projects (`tiflow.exec.linux.task_user`). The sandbox adds Landlock and seccomp where the
kernel has them. The agent process probes the kernel at startup, and passes the resulting `Policy` to the supervisor.
Each child of the supervisor applies the policy to itself after the fork, before it runs any code of a task. A child
cannot undo that.

    policy      probes the kernel
    entry       applies the policy in a child, and caches the rules of each sandbox
    landlock    rules for files, signals and access to other processes
    seccomp     refuses dangerous system calls
    container   makes an image the root file system of a task
    namespaces  the private mounts and pids of a container

A protection that the kernel cannot provide is logged. With `sandbox.require`, the executor refuses to start instead
(`tiflow.exec.sandboxes.confinement`).
"""
