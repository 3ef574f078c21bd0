"""Applies the policy in the children of the supervisor.

Building the mounts or the rules of a sandbox takes longer than a short command, and may hang on a file system. So the
child builds them, not the supervisor. If the sandbox was used before, the child sends their descriptors to the
supervisor, so that later children in this sandbox only have to enter them. A recipe is enough for that, so a
preforked child can do it.
"""

import os
import socket
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import PurePath

from msgspec import Struct

from tiflow.exec.agent.actions import Container
from tiflow.exec.data import layout
from tiflow.exec.linux import recipes, syscalls
from tiflow.exec.linux.recipes import Recipe, instruction
from tiflow.exec.linux.task_user import TaskUser
from tiflow.exec.supervisor.isolation import container as containers
from tiflow.exec.supervisor.isolation import landlock, namespaces, private_paths, seccomp
from tiflow.exec.supervisor.isolation.sandbox_levels import Policy

#: time after which a sandbox is built again, because hidden paths and their neighbors may have changed
BUILT_S_MAX = 5.0
BUILT_MAX = 64
_PATH_BYTES_MAX = 4_096


class SandboxSpec(Struct, frozen=True):
    """What the supervisor must know about the sandbox of a child. See `tiflow.exec.sandboxes.pool`."""

    path: str
    uid: int
    gid: int = 0  #: a supplementary group of the child, or 0
    is_reused: bool = False  #: whether an earlier child has run in this sandbox
    work_dir: str = ""
    shares_work_dir: bool = False  #: whether other workers of its app have the same working directory


class Isolator:
    """Builds the mounts and rules of sandboxes, and confines children to their sandboxes."""

    def __init__(self, policy: Policy, user: TaskUser | None = None, executor: Collection[int] = ()) -> None:
        """Apply to the supervisor itself the restrictions that all its children inherit.

        `executor` holds the pids of the executor's processes. Raises OSError."""
        self._policy, self._user = policy, user
        self.private: list[int] = []  #: further descriptors for `close`
        #: by path of the sandbox: time, descriptors; oldest first
        self._built: dict[str, tuple[float, list[int]]] = {}
        self._receiver, self._sender = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._is_per_sandbox = policy.mounts or bool(policy.hidden)
        self._rules = -1  #: the Landlock ruleset, if all sandboxes share one
        if policy.landlock and (policy.mounts or not policy.hidden):
            self._rules = landlock.ruleset(policy.landlock)
        capabilities = syscalls.capabilities()
        self._is_privileged = bool(capabilities >> syscalls.CAP_SYS_ADMIN & 1)
        self._drops_capabilities = policy.level != "off" and (policy.in_user_namespace or bool(capabilities))
        self._capabilities = capabilities & ~syscalls.ESCAPING if os.geteuid() == 0 else 0
        #: the paths that cannot be hidden, because they contain a directory that tasks need
        self._never_hidden = {str(one) for path in map(PurePath, policy.needed) for one in (path, *path.parents)}
        if policy.level != "off":
            recipes.follow([syscalls.NO_NEW_PRIVILEGES])
        if policy.seccomp:
            recipes.follow([seccomp.refusal(seccomp.DANGEROUS, executor if "signals" in policy.missing else ())])

    @property
    def changes_user(self) -> bool:
        return self._user is not None

    def prepare(self, sandbox: SandboxSpec) -> None:
        """Collect what earlier children have built. The supervisor calls this before it starts a child."""
        if self._is_per_sandbox and sandbox.is_reused and sandbox.path not in self._built:
            with suppress(BlockingIOError):
                while True:
                    path, fds, _, _ = socket.recv_fds(self._receiver, _PATH_BYTES_MAX, 2)
                    for fd in fds:
                        os.set_inheritable(fd, False)
                    self._forget(os.fsdecode(path))
                    self._built[os.fsdecode(path)] = time.monotonic(), fds

    def expire(self) -> None:
        """Drop the cached descriptors that are too old. The supervisor calls this periodically."""
        for path, (since_s, _) in list(self._built.items()):
            if len(self._built) > BUILT_MAX or time.monotonic() - since_s > BUILT_S_MAX:
                self._forget(path)

    def enter(self, sandbox: SandboxSpec, container: Container | None = None) -> None:
        """Restrict a child permanently. It must already have its own stdout and stderr. Raises OSError."""
        policy, rules = self._policy, self._rules
        if container is not None:
            rules = self._enter_container(sandbox, container)
        elif policy.mounts:
            self._enter_mounts(sandbox)
        elif self._is_per_sandbox:
            built = self._built.get(sandbox.path)
            (rules,) = built[1] if built else self._build(sandbox)
        if policy.pids and container is None:
            namespaces.isolate(ipc=policy.level == "strict", network=policy.no_network)
        recipes.follow(self._restrictions(sandbox, rules, os.getppid(), in_container=container is not None))

    def recipe(self, sandbox: SandboxSpec) -> Recipe | None:
        """Return a recipe with the effect of `enter` for a child of this process, or None if there is more to do.

        The recipe fails if a private path is not hidden yet."""
        policy, rules, recipe = self._policy, self._rules, []
        if policy.pids or (self._is_per_sandbox and sandbox.path not in self._built):
            return None
        if policy.mounts:
            _, fds = self._built[sandbox.path]
            recipe = [instruction(recipes.setns, 0, fd=fd) for fd in fds]
            if policy.listing:  # the mount namespace is the last one
                checks = policy.listing, namespaces.COVER_MODE, self._never_hidden
                recipe[-1] = instruction(recipes.join_covered, *checks, fd=fds[-1])
        elif self._is_per_sandbox:
            _, (rules,) = self._built[sandbox.path]
        return recipe + self._restrictions(sandbox, rules, os.getpid(), in_container=False)

    def give_streams(self, sandbox: SandboxSpec) -> None:
        """Let the user of tasks open stdout and stderr, in a child that passes these on to a fork. Raises OSError."""
        if self._user is not None:
            for fd in (1, 2):  # see `TaskUser.switch`
                os.fchown(fd, sandbox.uid, self._user.gid)

    def close(self) -> None:
        """Close all descriptors, in a child that has entered its sandbox and executes no program."""
        for path in list(self._built):
            self._forget(path)
        for fd in self.private:
            os.close(fd)
        self._receiver.close()
        self._sender.close()
        if self._rules >= 0:
            os.close(self._rules)

    def _restrictions(self, sandbox: SandboxSpec, rules: int, parent: int, *, in_container: bool) -> Recipe:
        """Return the recipe for a child of `parent` that is in its namespaces. `rules` is its Landlock ruleset."""
        policy, recipe = self._policy, []
        if self._user is not None:
            recipe += self._user.switch(sandbox.uid, sandbox.gid, parent)
            if policy.seccomp and sandbox.uid != self._user.uid:  # tasks with their own uids may be hostile
                recipe.append(seccomp.refusal(seccomp.BLOCKING))
        elif self._drops_capabilities or (in_container and not self._is_privileged):
            recipe.append(syscalls.only_capabilities(self._capabilities))
        if policy.landlock:
            recipe.append(landlock.restriction(rules))
        elif policy.seccomp:
            recipe.append(seccomp.refusal(seccomp.MOUNTING))
        return recipe

    def _enter_container(self, sandbox: SandboxSpec, container: Container) -> int:
        """Enter namespaces, even if the policy uses none for other tasks. Return the Landlock ruleset."""
        policy, supervisor = self._policy, containers.watch_parent()
        listing = self._open_listing()
        namespaces.create(with_user=not self._is_privileged)
        containers.mount_image(container, sandbox.path, in_user_namespace=not self._is_privileged)
        shown = [layout.container_dir(sandbox.path)] if layout.is_member(sandbox.path) else []
        self._hide(sandbox, *shown)
        self._hide_listed(sandbox, listing, *shown)
        namespaces.isolate(ipc=policy.level == "strict", network=policy.no_network, owner=supervisor)
        os.close(supervisor)
        containers.switch_root(container, sandbox.path)
        return landlock.ruleset(policy.landlock) if policy.landlock else -1  # for the new root

    def _enter_mounts(self, sandbox: SandboxSpec) -> None:
        listing = self._open_listing()
        built = self._built.get(sandbox.path)
        if built:
            namespaces.join(built[1])
        else:
            self._build(sandbox)
        self._hide_listed(sandbox, listing)

    def _open_listing(self) -> int | None:
        """Open the list of private paths, before the sandbox hides it."""
        with suppress(OSError):  # the executor has warned if there is no list
            return os.open(self._policy.listing, os.O_RDONLY | os.O_DIRECTORY)
        return None

    def _hide(self, sandbox: SandboxSpec, *shown: str) -> None:
        policy, path = self._policy, layout.root_of(sandbox.path)
        tmp = layout.tmp_dir(path) if policy.has_tmp else ""
        public = layout.public_dir(layout.data_dir_of(path))
        namespaces.hide(policy.hidden, [path, *shown], public, tmp, policy.in_tmp)
        os.chdir("/")  # the old directory may be below a cover

    def _hide_listed(self, sandbox: SandboxSpec, listing: int | None, *shown: str) -> None:
        policy = self._policy
        if listing is None:
            return
        private_paths.cover([os.path.dirname(policy.listing)])  # mark the namespace before reading the list
        visible = filter(namespaces.is_visible, private_paths.read(listing))
        os.close(listing)
        exposed = [path for path in visible if path not in self._never_hidden]
        if exposed:
            root = layout.root_of(sandbox.path)
            private_paths.cover(exposed, [root, *shown], layout.public_dir(layout.data_dir_of(root)))

    def _build(self, sandbox: SandboxSpec) -> list[int]:
        policy, path = self._policy, sandbox.path
        if policy.mounts:
            namespaces.create(with_user=policy.in_user_namespace)
            self._hide(sandbox)
            fds = namespaces.descriptors(with_user=policy.in_user_namespace)
        else:
            public = layout.public_dir(layout.data_dir_of(path))
            fds = [landlock.ruleset(policy.landlock, policy.hidden, [layout.root_of(path)], [public])]
        self._built[path] = 0.0, fds
        if sandbox.is_reused:
            with suppress(OSError):  # then the next child builds it again
                socket.send_fds(self._sender, [os.fsencode(path)], fds)
        return fds

    def _forget(self, path: str) -> None:
        for fd in self._built.pop(path, (0.0, ()))[1]:
            os.close(fd)
