"""Probes the kernel's isolation features, and decides which of them a sandbox level uses."""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import PurePosixPath
from typing import NamedTuple

from tiflow.exec.linux import recipes, syscalls
from tiflow.exec.supervisor.isolation import landlock, namespaces, seccomp

#: what each level adds to the one before it
PROMISES = {
    "off": (),
    "basic": ("files", "truncation", "processes", "signals", "calls"),
    "user": ("uid", "tmp"),
    "strict": ("namespaces",),
}


class Kernel(NamedTuple):
    """The kernel features that this process can use."""

    landlock: int = 0  #: its version; 0: there is none
    seccomp: bool = False
    mounts: bool = False  #: a mount namespace
    pids: bool = False  #: namespaces for pids and IPC, with their own /proc
    network: bool = False  #: a network namespace
    is_privileged: bool = False  #: whether namespaces need no user namespace

    @property
    def label(self) -> str:
        named = [name for name in ("seccomp", "mounts", "pids", "network") if getattr(self, name)]
        if self.landlock:
            named.insert(0, f"landlock-{self.landlock}")
        return ".".join(named) or "none"


class Requirements(NamedTuple):
    """The settings, and the facts about the machine that they lead to. Paths are absolute and have no links."""

    level: str
    hidden: tuple[str, ...] = ()  #: paths that tasks must not use
    settings: tuple[str, ...] = ()  #: paths without keys, which are hidden only if that needs no extra mechanism
    busy: tuple[str, ...] = ()  #: directories whose entries come and go, such as /tmp
    needed: tuple[str, ...] = ()  #: directories that every task needs, such as the Python installation
    has_own_uids: bool = False
    network: str = "host"
    writes_beside: bool = False  #: whether tasks may make files in a parent of a hidden path
    #: Whether tasks share their uid with masters and executors that may start later. Only mounts can hide the files
    #: of such processes from tasks that are already running.
    shares_user: bool = False
    listing: str = ""  #: the directory of `private_paths`; "": it cannot be written


class Policy(NamedTuple):
    """How tasks are restricted. It is passed to the supervisor as JSON."""

    level: str = "off"
    landlock: int = 0  #: version to use; 0: none
    seccomp: bool = False
    hidden: Collection[str] = ()  #: hidden by mounts if these are used, otherwise by Landlock
    mounts: bool = False
    in_user_namespace: bool = False
    pids: bool = False
    no_network: bool = False
    missing: Collection[str] = ()  #: guarantees of the level that are not met
    exposed: Collection[str] = ()  #: paths that should be hidden but are not
    in_tmp: Collection[str] = ()  #: needed directories that a private /tmp must show
    listing: str = ""  #: see `Requirements`
    needed: Collection[str] = ()  #: see `Requirements`

    @property
    def has_tmp(self) -> bool:
        """Whether each process has a directory for temporary files; with `mounts`, at /tmp."""
        return self.level in ("user", "strict")

    @property
    def has_own_tmp(self) -> bool:
        """Whether tasks cannot see the /tmp of the machine."""
        return self.has_tmp and self.mounts

    @property
    def label(self) -> str:
        return "-without-".join(filter(None, (self.level, ".".join(self.missing))))


def decide(wanted: Requirements, kernel: Kernel) -> Policy:
    """Meet as many guarantees of the level as possible without breaking jobs, using the cheapest mechanisms."""
    if wanted.level == "off":
        return Policy()
    version = kernel.landlock if kernel.landlock >= landlock.ABI_MIN else 0
    possible = dict.fromkeys(
        path for path in (*wanted.hidden, *wanted.settings) if not any(_contains(path, one) for one in wanted.needed)
    )
    by_mounts = [path for path in possible if not any(one != path and _contains(one, path) for one in possible)]
    # Landlock would allow no new file in the parents of a hidden path
    by_landlock = [path for path in by_mounts if version and not any(_contains(one, path) for one in wanted.busy)]
    mounts_hide_more = _outside(wanted.hidden, by_mounts) != _outside(wanted.hidden, by_landlock)
    has_signals = version >= landlock.ABI_SIGNALS or wanted.has_own_uids
    pids = kernel.pids and (wanted.level == "strict" or not has_signals)
    # a user namespace changes the owners that tasks see, so it is the second choice
    is_landlock_worse = mounts_hide_more or wanted.writes_beside or wanted.shares_user
    mounts = kernel.mounts and (kernel.is_privileged or pids or wanted.level != "basic" or is_landlock_worse)
    hidden = by_mounts if mounts else by_landlock
    exposed = _outside(wanted.hidden, hidden)
    if wanted.shares_user and not (mounts and wanted.listing):
        exposed.append("the files of other masters and executors of their user")
    no_network = wanted.network == "none" and pids and kernel.network
    kept = {
        "files": not exposed or wanted.has_own_uids,
        "truncation": mounts or version >= landlock.ABI_TRUNCATE or wanted.has_own_uids,
        "processes": bool(version) or pids or wanted.has_own_uids,
        "signals": has_signals or pids,
        "calls": kernel.seccomp,
        "uid": wanted.has_own_uids,
        "tmp": mounts,
        "namespaces": pids,
        "network": no_network,
    }
    levels = list(PROMISES)
    promised = [one for level in levels[: levels.index(wanted.level) + 1] for one in PROMISES[level]]
    if wanted.network == "none":
        promised.append("network")
    missing = [one for one in promised if not kept[one]]
    in_user_namespace = mounts and not kernel.is_privileged
    policy = Policy(
        wanted.level, version, kernel.seccomp, hidden, mounts, in_user_namespace, pids, no_network, missing, exposed
    )
    in_tmp = sorted(path for path in wanted.needed if path.startswith("/tmp/"))
    return policy._replace(in_tmp=in_tmp, listing=wanted.listing, needed=wanted.needed)


def measure(*, changes_user: bool) -> Kernel:
    """Try each mechanism in a child. This process must have a single thread.

    `changes_user` means that tasks run with a different uid."""
    is_privileged = bool(syscalls.capabilities() >> syscalls.CAP_SYS_ADMIN & 1)

    def with_mounts() -> None:
        namespaces.create(with_user=not is_privileged)
        namespaces.hide(["/etc"])

    def with_pids(*, network: bool) -> None:
        with_mounts()
        namespaces.isolate(ipc=True, network=network)

    def with_landlock() -> None:
        recipes.follow([landlock.restriction(landlock.ruleset(version))])

    def with_seccomp() -> None:
        recipes.follow([seccomp.refusal(seccomp.DANGEROUS)])

    # in a user namespace there are no other uids, and root would lose its access to their files
    may_try = is_privileged or not (changes_user or os.geteuid() == 0)
    network = may_try and works(lambda: with_pids(network=True))
    pids = network or (may_try and works(lambda: with_pids(network=False)))
    mounts = pids or (may_try and works(with_mounts))
    version = landlock.abi()
    if version >= landlock.ABI_MIN and not works(with_landlock):
        version = 0
    return Kernel(version, works(with_seccomp), mounts, pids, network, is_privileged)


def works(attempt: Callable[[], object]) -> bool:
    """Return whether `attempt` raises no OSError in a child. This process must have a single thread."""
    child = os.fork()
    if child == 0:
        try:
            with suppress(OSError):
                os.setsid()
                recipes.follow([syscalls.NO_NEW_PRIVILEGES])
                attempt()
                os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(child, 0)[1] == 0


def _outside(paths: Collection[str], directories: Collection[str]) -> list[str]:
    return [path for path in paths if not any(_contains(one, path) for one in directories)]


def _contains(directory: str, path: str) -> bool:
    return PurePosixPath(path).is_relative_to(directory)
