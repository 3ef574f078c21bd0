"""Puts local files into packs (`tiflow.spec.data.packs`), and adds the packs to an upload."""

import os
import sys
from collections.abc import Sequence
from typing import NamedTuple

from tiflow.client.shipping.uploads import Upload
from tiflow.errors import InvalidArgument
from tiflow.spec.data import packs
from tiflow.spec.data.packs import COPIED_BYTES_MAX, PackEntry
from tiflow.spec.model import ATTACHMENTS_MAX, Attachment, Blob

#: The inputs of adjacent tasks share a pack until it has this size or this many entries. An executor fetches whole
#: packs, so they grow only if there would be more than PACKS_MAX.
PACK_BYTES, PACK_ENTRIES, PACKS_MAX = 1 << 20, 256, 500


class SentFile(NamedTuple):
    """A file, link or directory that a task receives."""

    kind: str
    name: str
    path: str = ""  #: the file's path on this machine, or the target of a link
    size_bytes: int = 0
    data: bytes = b""  #: the content, if there is no file

    def read(self) -> bytes:
        """Return the content. Raises OSError."""
        if not self.path:
            return self.data
        with open(self.path, "rb") as file:
            data = file.read(self.size_bytes + 1)
        if len(data) > self.size_bytes:
            raise OSError(0, "it grew while it was being read", self.path)
        return data


def file_source(name: str, path: str, status: os.stat_result) -> SentFile:
    """Describe a local file. Raises OSError."""
    is_program = bool(status.st_mode & 0o100)
    if sys.platform == "win32":  # Windows has no execute permission
        with open(path, "rb") as file:
            is_program = file.read(4).startswith((b"#!", b"\x7fELF"))
    return SentFile(packs.PROGRAM if is_program else packs.FILE, name, path, status.st_size)


class AttachmentPacker:
    """Collects the attachments of a task spec. Methods raise OSError and TiflowError."""

    def __init__(self, upload: Upload) -> None:
        self.attachments: list[Attachment] = []
        self._upload = upload
        self._data = bytearray()
        self._entries: list[PackEntry] = []
        self._large: dict[SentFile, Blob] = {}

    def add_shared(self, sources: Sequence[SentFile], label: str) -> None:
        """Add the files that all tasks share. `label` is shown in progress bars and errors."""
        self._add(packs.ALL, sources, label)
        self._end_pack(label)

    def add_each(self, tasks: Sequence[Sequence[SentFile]]) -> None:
        """Add the files of each individual task."""
        total = sum(min(sum(one.size_bytes for one in sources), COPIED_BYTES_MAX) for sources in tasks)
        pack_bytes = max(PACK_BYTES, total // PACKS_MAX)
        entries = max(PACK_ENTRIES, sum(map(len, tasks)) // PACKS_MAX)
        for task, sources in enumerate(tasks):
            self._add(task, sources, "inputs")
            if len(self._data) >= pack_bytes or len(self._entries) >= entries:
                self._end_pack("inputs")
        self._end_pack("inputs")

    def finish(self) -> None:
        """Add an empty pack if there are no packs, or the masters would assume that the files were not sent."""
        if not self.attachments:
            self._attach(self._upload.add(packs.encode_index(())), "pack", packs.ALL, packs.ALL)

    def _add(self, task: int, sources: Sequence[SentFile], label: str) -> None:
        large = packs.choose_large([source.size_bytes for source in sources])
        for at, source in enumerate(sources):
            if source.name.count("/") >= packs.DEPTH_MAX:
                raise InvalidArgument(
                    f"{label}: {source.name:.80}… must be at most {packs.DEPTH_MAX} directories deep; send an archive"
                )
            if source.kind == packs.LINK:
                entry = PackEntry(task, source.kind, source.name, target=source.path)
            elif at in large:
                blob = self._add_large(source)
                self._attach(blob, "file", task, task)
                kind = packs.LARGE if source.kind == packs.FILE else source.kind
                entry = PackEntry(task, kind, source.name, 0, blob.size_bytes, blob.sha256)
            else:
                data = source.read()
                entry = PackEntry(task, source.kind, source.name, len(self._data), len(data))
                self._data += data
            self._entries.append(entry)
            if len(self._data) >= COPIED_BYTES_MAX:
                self._end_pack(label)

    def _add_large(self, source: SentFile) -> Blob:
        if source not in self._large:
            name, upload = source.name or "stdin", self._upload
            if source.path:
                self._large[source] = upload.add_file(source.path, name)
            else:
                self._large[source] = upload.add(source.data, name=name)
        return self._large[source]

    def _end_pack(self, label: str) -> None:
        if self._entries:
            blob = self._upload.add(memoryview(self._data), packs.encode_index(self._entries), name=label)
            self._attach(blob, "pack", self._entries[0].task, self._entries[-1].task)
            self._data, self._entries = bytearray(), []

    def _attach(self, blob: Blob, role: str, first: int, last: int) -> None:
        if len(self.attachments) == ATTACHMENTS_MAX:
            raise InvalidArgument(
                f"inputs: must fit into {ATTACHMENTS_MAX} large files or parts of {COPIED_BYTES_MAX >> 20} MiB; "
                "split the job, or use a shared file system"
            )
        self.attachments.append(Attachment(blob, role, max(first, 0), last + 1))
