"""Joins results of a map into one file, which becomes a blob. See `tiflow.master.blobs.result_copies`."""

import os
from collections.abc import Iterable
from hashlib import sha256
from typing import IO

from tiflow.errors import NoSpace, NotFound, Unavailable
from tiflow.exec.data import layout
from tiflow.exec.data.results import is_out_of_room
from tiflow.spec.data.blobs import PART_BYTES
from tiflow.spec.model import Blob

#: A task may have left a link or a pipe. Whatever else is there fails the check of its hash.
_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY


def write_pack(pack: IO[bytes], data_dir: str, job_uid: int, results: Iterable[tuple[int, int, Blob]]) -> Blob:
    """Write results to a file, and return its name as a blob. This blocks.

    Raises:
        NotFound: A result is missing or damaged, for example after a power cut.
        NoSpace, Unavailable: The disk is full, or has failed.
    """
    whole = sha256()
    try:
        for index, attempt, blob in results:
            own, left_bytes = sha256(), blob.size_bytes
            fd = os.open(layout.result_path(data_dir, job_uid, index, attempt), _FLAGS)
            try:
                while left_bytes and (data := os.read(fd, min(left_bytes, PART_BYTES))):
                    own.update(data)
                    whole.update(data)
                    left_bytes -= pack.write(data)
            finally:
                os.close(fd)
            if left_bytes or own.hexdigest() != blob.sha256:
                raise NotFound(f"the result of task {index} is damaged")
        pack.flush()
    except FileNotFoundError:
        raise NotFound("a result is missing") from None
    except OSError as error:
        kind = NoSpace if is_out_of_room(error) else Unavailable
        raise kind(f"the executor cannot pack results: {error.strerror}") from None
    return Blob(whole.hexdigest(), pack.tell())
