"""Keeps tasks away from their executor and from each other (docs/sandbox.md).

policy       what the kernel offers, and which of it a level uses; decided once, by the agent
entry        applies the policy in a child of the guardian
landlock     rules for files, signals and access to other processes
namespaces   private mounts, pids, IPC and network
seccomp      refused system calls
linux        raw system calls and capabilities
"""
