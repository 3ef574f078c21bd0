"""Applies the policy in the children of the supervisor.

Building the Landlock rules of a sandbox takes longer than a short command, and may hang on a file system. So the
child builds them, not the supervisor. If the sandbox was used before, the child sends their descriptor to the
supervisor, so that later children in this sandbox only have to apply them. A recipe is enough for that, so a
preforked child can do it.
"""

import os
import socket
import time
from collections.abc import Collection
from contextlib import suppress

from msgspec import Struct

from tiflow.exec.agent.actions import Container
from tiflow.exec.data import layout
from tiflow.exec.linux import recipes, syscalls, task_user
from tiflow.exec.linux.credentials import TaskUser
from tiflow.exec.linux.recipes import Recipe
from tiflow.exec.supervisor.isolation import container as containers
from tiflow.exec.supervisor.isolation import landlock, namespaces, seccomp
from tiflow.exec.supervisor.isolation.policy import Policy

#: time after which a sandbox is built again, because hidden paths and their neighbors may have changed
BUILT_S_MAX = 5.0
BUILT_MAX = 64
_PATH_BYTES_MAX = 4_096


class SandboxSpec(Struct, frozen=True):
    """What the supervisor must know about the sandbox of a child. See `tiflow.exec.sandboxes.pool`."""

    path: str
    user: TaskUser | None = None  #: None: the executor's user
    is_reused: bool = False  #: whether an earlier child has run in this sandbox
    work_dir: str = ""
    shares_work_dir: bool = False  #: whether other workers of its app have the same working directory


class Isolator:
    """Builds the rules of sandboxes, and confines children to their sandboxes."""

    def __init__(self, policy: Policy, executor: Collection[int] = ()) -> None:
        """Apply to the supervisor itself the restrictions that all its children inherit.

        `executor` holds the pids of the executor's processes. Raises OSError."""
        self._policy = policy
        self.private: list[int] = []  #: further descriptors for `close`
        #: by path of the sandbox: time, Landlock ruleset; oldest first
        self._built: dict[str, tuple[float, int]] = {}
        self._receiver, self._sender = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._is_per_sandbox = bool(policy.hidden)
        self._rules = -1  #: the Landlock ruleset, if all sandboxes share one
        if policy.landlock and not policy.hidden:
            self._rules = landlock.ruleset(policy.landlock)
        capabilities = syscalls.capabilities()
        self._is_privileged = bool(capabilities >> syscalls.CAP_SYS_ADMIN & 1)
        self._drops_capabilities = policy.is_on and bool(capabilities)
        self._capabilities = capabilities & ~syscalls.ESCAPING if os.geteuid() == 0 else 0
        if policy.is_on:
            recipes.follow([syscalls.NO_NEW_PRIVILEGES])
        if policy.seccomp:
            recipes.follow([seccomp.refusal(seccomp.DANGEROUS, () if policy.stops_signals else executor)])

    @property
    def changes_user(self) -> bool:
        return self._policy.changes_user

    def prepare(self, sandbox: SandboxSpec) -> None:
        """Collect the Landlock rulesets that earlier children have built. Call this before starting a child."""
        if self._is_per_sandbox and sandbox.is_reused and sandbox.path not in self._built:
            with suppress(BlockingIOError):
                while True:
                    path, fds, _, _ = socket.recv_fds(self._receiver, _PATH_BYTES_MAX, 1)
                    for fd in fds:
                        os.set_inheritable(fd, False)
                        self._forget(os.fsdecode(path))
                        self._built[os.fsdecode(path)] = time.monotonic(), fd

    def expire(self) -> None:
        """Close the cached Landlock rulesets that are too old. The supervisor calls this periodically."""
        for path, (since_s, _) in list(self._built.items()):
            if len(self._built) > BUILT_MAX or time.monotonic() - since_s > BUILT_S_MAX:
                self._forget(path)

    def enter(self, sandbox: SandboxSpec, container: Container | None = None) -> None:
        """Restrict a child permanently. It must already have its own stdout and stderr. Raises OSError."""
        rules = self._known_rules(sandbox)
        if container is not None:
            rules = self._enter_container(sandbox, container)
        elif rules is None:
            rules = self._build(sandbox)
        recipes.follow(self._restrictions(sandbox, rules, os.getppid(), in_container=container is not None))

    def recipe(self, sandbox: SandboxSpec) -> Recipe | None:
        """Return the recipe that confines a child to a sandbox; None if its Landlock ruleset is not built yet."""
        rules = self._known_rules(sandbox)
        if rules is None:
            return None
        return self._restrictions(sandbox, rules, os.getpid(), in_container=False)

    def give_streams(self, sandbox: SandboxSpec) -> None:
        """Make the sandbox's user the owner of stdout and stderr, so that a task can reopen them. Raises OSError."""
        if sandbox.user is not None:
            for fd in (1, 2):  # see `task_user.switch`
                os.fchown(fd, sandbox.user.uid, sandbox.user.gid)

    def close(self) -> None:
        """Close all descriptors, in a child that has entered its sandbox and executes no program.

        The child must have closed the supervisor's other descriptors, because its user can inspect it afterwards."""
        for path in list(self._built):
            self._forget(path)
        for fd in self.private:
            os.close(fd)
        self._receiver.close()
        self._sender.close()
        if self._rules >= 0:
            os.close(self._rules)
        if self.changes_user:
            task_user.allow_inspection()

    def _restrictions(self, sandbox: SandboxSpec, rules: int, parent: int, *, in_container: bool) -> Recipe:
        """Return the recipe that confines a child of `parent`. `rules` is its Landlock ruleset."""
        policy, recipe = self._policy, []
        if sandbox.user is not None:
            recipe += task_user.switch(sandbox.user, parent)
        elif self._drops_capabilities or (in_container and not self._is_privileged):
            recipe.append(syscalls.only_capabilities(self._capabilities))
        if policy.landlock:
            recipe.append(landlock.restriction(rules))
        elif policy.seccomp:
            recipe.append(seccomp.refusal(seccomp.MOUNTING))
        return recipe

    def _enter_container(self, sandbox: SandboxSpec, container: Container) -> int:
        """Enter the namespaces and the files of a container. Return the Landlock ruleset."""
        policy, supervisor = self._policy, containers.watch_parent()
        gid = os.getegid() if sandbox.user is None else sandbox.user.gid
        namespaces.create(with_user=not self._is_privileged)
        containers.mount_image(container, sandbox.path, gid, in_user_namespace=not self._is_privileged)
        namespaces.isolate(supervisor)
        os.close(supervisor)
        containers.switch_root(container, sandbox.path)
        return landlock.ruleset(policy.landlock) if policy.landlock else -1  # for the new root

    def _known_rules(self, sandbox: SandboxSpec) -> int | None:
        """Return the Landlock ruleset of a sandbox, or None if it must be built first."""
        if not self._is_per_sandbox:
            return self._rules
        _, rules = self._built.get(sandbox.path, (0.0, None))
        return rules

    def _build(self, sandbox: SandboxSpec) -> int:
        policy, path = self._policy, sandbox.path
        data_dir = layout.data_dir_of(path)
        own = [layout.root_of(path), layout.homes_dir(data_dir)]
        rules = landlock.ruleset(policy.landlock, policy.hidden, own, [layout.public_dir(data_dir)])
        self._built[path] = 0.0, rules
        if sandbox.is_reused:
            with suppress(OSError):  # then the next child builds it again
                socket.send_fds(self._sender, [os.fsencode(path)], [rules])
        return rules

    def _forget(self, path: str) -> None:
        if path in self._built:
            _, rules = self._built.pop(path)
            os.close(rules)
