"""Describes where the files of a deploy come from, and what they contain. Neither affects the id of a version."""

import hashlib
import os
from collections.abc import Collection, Sequence
from pathlib import Path

from tiflow.client.apps.files import explaining_errors
from tiflow.client.shipping import git, working_dir
from tiflow.client.shipping.packing import SentFile
from tiflow.errors import escape
from tiflow.spec.data import packs
from tiflow.spec.deployed.apps import LISTED_FILES_MAX, SUBJECT_CHARS_MAX, Commit

GIT_TIMEOUT_S = 3  #: for each command


@explaining_errors()
def checksums(sources: Sequence[SentFile]) -> dict[str, str]:
    """Return `DeployApp.files`. Raises InvalidArgument."""
    files = [source for source in sources if source.kind != packs.DIRECTORY]
    if len(files) > LISTED_FILES_MAX:
        return {}
    return {escape(source.name): _checksum(source) for source in files}


def _checksum(source: SentFile) -> str:
    if source.kind == packs.LINK:
        digest = hashlib.sha256(os.fsencode(source.path))
    else:
        with open(source.path, "rb") as file:
            digest = hashlib.file_digest(file, "sha256")
    digest.update(source.kind.encode())
    return digest.hexdigest()[:10]


def read_commit(root: Path, sources: Sequence[SentFile], members: Collection[str] = ()) -> Commit | None:
    """Return the commit that is checked out. Return None if git does not track the app, fails or is too slow.

    `members` are the directories outside `root` whose files are deployed too.
    """
    settings_path = _git(root, "ls-files", "-z", "--full-name", "pyproject.toml")
    if not settings_path:
        return None
    head = _git(root, "log", "-1", "--no-show-signature", "--encoding=UTF-8", "--format=%H %s")
    if not head:
        return None
    commit_id, _, subject = head.rstrip("\n").partition(" ")
    prefix = settings_path.partition("\0")[0].removesuffix("pyproject.toml")
    is_dirty = _is_dirty(root, prefix, sources)
    if members and is_dirty is False:
        status = _git(root, "status", "--porcelain", "--untracked-files=all", "--", *members)
        is_dirty = None if status is None else bool(status)
    return Commit(commit_id, escape(subject)[:SUBJECT_CHARS_MAX], is_dirty)


def _is_dirty(root: Path, prefix: str, sources: Sequence[SentFile]) -> bool | None:
    """Return `Commit.dirty`. `prefix` is the path of `root` in the repository."""
    status = _git(root, "status", "--porcelain", "-z", "--no-renames", "--untracked-files=all", ".")
    if status is None:
        return None
    deployed = {source.name for source in sources}
    is_unwanted = working_dir.tiflowignore_of(str(root))
    for entry in status.split("\0")[:-1]:
        flags, name = entry[:2], entry[3:].removeprefix(prefix).rstrip("/")
        if name in deployed or ("D" in flags and not is_unwanted(name)):
            return True
    return False


def _git(root: Path, *arguments: str) -> str | None:
    return git.output(root, *arguments, timeout_s=GIT_TIMEOUT_S)
