"""Writes logs to the data directory of a stopped executor."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from msgspec import msgpack

from tiflow.spec.model import DEFAULT_PROJECT, Millis

SUFFIXES = {"stdout": "out", "stderr": "err"}
LINKS_MAX = 1_000  #: Equal logs are hard links to one file. They share its time, so each file serves only this many.


class OldLog(NamedTuple):
    """The output of the first attempt of a job with one task."""

    job_uid: int
    written_at_ms: Millis
    streams: dict[str, bytes]  #: by the name of the stream


def write_logs(data_dir: Path, logs: Iterable[OldLog]) -> None:
    """Write the logs as 0.2.0 does: a directory for each job, a file for each stream, and the project of each job."""
    projects = {}
    files: dict[bytes, str] = {}  #: by their content
    for number, log in enumerate(logs):
        if number % LINKS_MAX == 0:
            files.clear()
        directory, times_s = f"{data_dir}/logs/{log.job_uid}", (log.written_at_ms / 1_000,) * 2
        os.makedirs(directory)
        for stream, data in log.streams.items():
            path = f"{directory}/0.1.{SUFFIXES[stream]}"
            if data in files:
                os.link(files[data], path)
            else:
                Path(path).write_bytes(data)
                os.utime(path, times_s)
                files[data] = path
        os.utime(directory, times_s)
        projects[log.job_uid] = DEFAULT_PROJECT
    (data_dir / "projects.msgpack").write_bytes(msgpack.encode(projects))
