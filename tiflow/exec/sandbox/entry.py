"""Applies the policy in the children of the guardian.

Building the mounts or the rules of a box takes longer than a short command, and may hang on a file system. So the
child builds them, not the guardian. If the box was used before, the child sends their descriptors to the guardian, so
that later children in this box only have to enter them.
"""

import os
import socket
import time
from collections.abc import Collection
from contextlib import suppress

from msgspec import Struct

from tiflow.exec.agent.actions import Container
from tiflow.exec.data import layout
from tiflow.exec.linux import syscalls
from tiflow.exec.linux.task_user import TaskUser
from tiflow.exec.sandbox import container as containers
from tiflow.exec.sandbox import landlock, namespaces, private_paths, seccomp
from tiflow.exec.sandbox.policy import Policy

BUILT_S_MAX = 5.0  #: time after which a box is built again, because hidden paths and their neighbors may have changed
BUILT_MAX = 64
_PATH_BYTES_MAX = 4_096


class BoxSpec(Struct, frozen=True):
    """What the guardian must know about the box of a child. See `tiflow.exec.boxes.pool`."""

    path: str
    uid: int
    gid: int = 0  #: a supplementary group of the child, or 0
    is_reused: bool = False  #: whether an earlier child has run in this box


class Sandbox:
    def __init__(self, policy: Policy, user: TaskUser | None = None, executor: Collection[int] = ()) -> None:
        """Apply to the guardian itself the restrictions that all its children inherit.

        `executor` holds the pids of the executor's processes. Raises OSError."""
        self._policy, self._user = policy, user
        self.private: list[int] = []  #: further descriptors for `close`
        self._built: dict[str, tuple[float, list[int]]] = {}  #: by path of the box: time, descriptors; oldest first
        self._receiver, self._sender = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._is_per_box = policy.mounts or bool(policy.hidden)
        self._rules = -1  #: the Landlock ruleset, if all boxes share one
        if policy.landlock and (policy.mounts or not policy.hidden):
            self._rules = landlock.ruleset(policy.landlock)
        capabilities = syscalls.capabilities()
        self._is_privileged = bool(capabilities >> syscalls.CAP_SYS_ADMIN & 1)
        self._drops_capabilities = policy.level != "off" and (policy.in_user_namespace or bool(capabilities))
        self._capabilities = capabilities & ~syscalls.ESCAPING if os.geteuid() == 0 else 0
        if policy.level != "off":
            syscalls.forbid_new_privileges()
        if policy.seccomp:
            seccomp.refuse(seccomp.DANGEROUS, executor if "signals" in policy.missing else ())

    @property
    def changes_user(self) -> bool:
        return self._user is not None

    def prepare(self, box: BoxSpec) -> None:
        """Collect what earlier children have built. The guardian calls this before it starts a child in a box."""
        if self._is_per_box and box.is_reused and box.path not in self._built:
            with suppress(BlockingIOError):
                while True:
                    path, fds, _, _ = socket.recv_fds(self._receiver, _PATH_BYTES_MAX, 2)
                    for fd in fds:
                        os.set_inheritable(fd, False)
                    self._forget(os.fsdecode(path))
                    self._built[os.fsdecode(path)] = time.monotonic(), fds

    def expire(self) -> None:
        """Drop the cached descriptors that are too old. The guardian calls this periodically."""
        for path, (since_s, _) in list(self._built.items()):
            if len(self._built) > BUILT_MAX or time.monotonic() - since_s > BUILT_S_MAX:
                self._forget(path)

    def enter(self, box: BoxSpec, container: Container | None = None) -> None:
        """Restrict a child permanently. It must already have its own stdout and stderr. Raises OSError."""
        policy, rules = self._policy, self._rules
        if container is not None:
            rules = self._enter_container(box, container)
        elif policy.mounts:
            self._enter_mounts(box)
        elif self._is_per_box:
            built = self._built.get(box.path)
            (rules,) = built[1] if built else self._build(box)
        if policy.pids and container is None:
            namespaces.isolate(ipc=policy.level == "strict", network=policy.no_network)
        if self._user is not None:
            self._user.become(box.uid, box.gid)
            if policy.seccomp and box.uid != self._user.uid:  # tasks with their own uids may be hostile
                seccomp.refuse(seccomp.BLOCKING)
        elif self._drops_capabilities or (container is not None and not self._is_privileged):
            syscalls.keep_capabilities(self._capabilities)
        if policy.landlock:
            landlock.restrict(rules)
        elif policy.seccomp:
            seccomp.refuse(seccomp.MOUNTING)

    def close(self) -> None:
        """Close all descriptors, in a child that has entered its box and executes no program."""
        for path in list(self._built):
            self._forget(path)
        for fd in self.private:
            os.close(fd)
        self._receiver.close()
        self._sender.close()
        if self._rules >= 0:
            os.close(self._rules)

    def _enter_container(self, box: BoxSpec, container: Container) -> int:
        """Enter namespaces, even if the policy uses none for other tasks. Return the Landlock ruleset."""
        policy, guardian = self._policy, containers.watch_parent()
        listing = self._open_listing()
        namespaces.create(with_user=not self._is_privileged)
        containers.mount_image(container, box.path, in_user_namespace=not self._is_privileged)
        self._hide(box)
        self._hide_listed(box, listing)
        namespaces.isolate(ipc=policy.level == "strict", network=policy.no_network, owner=guardian)
        os.close(guardian)
        containers.switch_root(container, box.path)
        return landlock.ruleset(policy.landlock) if policy.landlock else -1  # for the new root

    def _enter_mounts(self, box: BoxSpec) -> None:
        listing = self._open_listing()
        built = self._built.get(box.path)
        if built:
            namespaces.join(built[1])
        else:
            self._build(box)
        self._hide_listed(box, listing)

    def _open_listing(self) -> int | None:
        """Open the list of private paths, before the box hides it."""
        with suppress(OSError):  # the executor has warned if there is no list
            return os.open(self._policy.listing, os.O_RDONLY | os.O_DIRECTORY)
        return None

    def _hide(self, box: BoxSpec) -> None:
        policy, path = self._policy, box.path
        tmp = layout.tmp_dir(path) if policy.has_tmp else ""
        namespaces.hide(policy.hidden, [path], layout.public_dir(layout.data_dir_of(path)), tmp, policy.in_tmp)
        os.chdir("/")  # the old directory may be below a cover

    def _hide_listed(self, box: BoxSpec, listing: int | None) -> None:
        policy = self._policy
        if listing is None:
            return
        private_paths.cover([os.path.dirname(policy.listing)])  # mark the namespace before reading the list
        visible = filter(namespaces.is_visible, private_paths.read(listing))
        os.close(listing)
        exposed = [path for path in visible if not private_paths.contains_any(path, policy.needed)]
        if exposed:
            private_paths.cover(exposed, [box.path], layout.public_dir(layout.data_dir_of(box.path)))

    def _build(self, box: BoxSpec) -> list[int]:
        policy, path = self._policy, box.path
        if policy.mounts:
            namespaces.create(with_user=policy.in_user_namespace)
            self._hide(box)
            fds = namespaces.descriptors(with_user=policy.in_user_namespace)
        else:
            public = layout.public_dir(layout.data_dir_of(path))
            fds = [landlock.ruleset(policy.landlock, policy.hidden, path, public)]
        self._built[path] = 0.0, fds
        if box.is_reused:
            with suppress(OSError):  # then the next child builds it again
                socket.send_fds(self._sender, [os.fsencode(path)], fds)
        return fds

    def _forget(self, path: str) -> None:
        for fd in self._built.pop(path, (0.0, ()))[1]:
            os.close(fd)
