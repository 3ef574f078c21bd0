"""Keeps a bound executor from having the data of other projects, in its data directory or through a shared store."""

from contextlib import suppress
from pathlib import Path

import msgspec

from tiflow.config.executor import ExecutorConfig
from tiflow.errors import FailedPrecondition, redact
from tiflow.exec.data import layout
from tiflow.security.files import write_file
from tiflow.security.principal import Principal


class Binding(msgspec.Struct, frozen=True):
    """The fields of a certificate's `Principal` that say whose data an executor gets."""

    projects: frozenset[str] = frozenset()
    joined_with: str = ""
    bound_at_ms: int = 0

    @classmethod
    def of(cls, own: Principal) -> "Binding":
        return cls(frozenset(own.projects), own.joined_with, own.bound_at_ms)

    def may_follow(self, old: "Binding") -> bool:
        if self.projects == old.projects:  # a later time means that a project was deleted, and this is its namesake
            return not 0 < old.bound_at_ms < self.bound_at_ms
        if self.projects < old.projects:  # a renewal leaves out the projects that were deleted
            return self.joined_with == old.joined_with != ""
        return bool(old.projects) and self.projects > old.projects


def claim(config: ExecutorConfig, data_dir: str, new: Binding) -> None:
    """Record whom the data directory serves. Raises FailedPrecondition if others' data is in reach, or OSError."""
    path, bound = Path(data_dir, "binding.json"), f"this executor is now bound to {', '.join(sorted(new.projects))}"
    if not new.projects:
        path.unlink(missing_ok=True)
        return
    if config.results.store:  # clients read only the store that the masters name, so no store can be private
        raise FailedPrecondition(
            f"results.store = {redact(config.results.store)}: all projects share this store, but {bound}; remove "
            "results.store from the settings of this executor, and its credentials from this machine"
        )
    old = Binding()
    with suppress(FileNotFoundError, msgspec.MsgspecError):
        old = msgspec.json.decode(path.read_bytes(), type=Binding)
    if not new.may_follow(old) and _was_used(data_dir):
        raise FailedPrecondition(
            f"data-dir = {data_dir}: has served {', '.join(sorted(old.projects)) or 'all projects'}, but {bound}; "
            "empty the directory, and start again with a new token or the bound certificate; to keep data that has "
            "no other copy, first start with the earlier certificate, and run `tiflow executor drain NAME`"
        )
    if new != old:
        write_file(path, msgspec.json.encode(new))


def _was_used(data_dir: str) -> bool:
    """Whether an executor has joined a cluster with this directory. A full disk may have kept it from noting that."""
    directories = (f"{data_dir}/{name}" for name in (*layout.KINDS, "public/blobs"))
    return Path(data_dir, "histories.json").exists() or any(any(layout.entries_in(one)) for one in directories)
