"""The output files of tasks, which are kept on the executors that ran them."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tiflow.errors import InvalidArgument, Unavailable
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.views.records import EndedTasks, ExecutorInfo, JobInfo


@dataclass(frozen=True)
class TaskFile:
    """An output file of a task. `Job.files` lists them."""

    __module__ = "tiflow.client.files"  # see `tiflow.compat.pickled_names`

    index: int  #: index of the task
    attempt: int  #: number of the attempt that wrote the file
    name: str  #: path relative to the directory of the task
    size_bytes: int  #: size of the file
    executor: str  #: name of the executor that has the file
    address: str  #: address of that executor
    job_uid: int  #: unique number of the job's submission

    def read(self) -> Iterator[bytes]:
        """Yield the content of the file in chunks. Raises NotFound or Unavailable."""
        from tiflow.rpc.tiflow_pb2 import FetchRequest  # most commands do not need protobuf

        request = FetchRequest(job_uid=self.job_uid, index=self.index, attempt=self.attempt, file=self.name)
        channels: ExecutorChannels = vars(self)["_channels"]
        return channels.read(self.address, request)

    def path_below(self, directory: Path, *, alone: bool) -> Path:
        """Return the path at which to save the file under a directory.

        This is directory/name if the task is `alone`, otherwise directory/index/name.

        Raises:
            InvalidArgument: The path would be outside of the directory, because of its name or a symbolic link.
        """
        path = directory / self.name if alone else directory / str(self.index) / self.name
        if "\0" in self.name or not path.resolve().is_relative_to(directory.resolve()):
            raise InvalidArgument(f"{str(path)!r} is outside of {directory}; use a directory without symbolic links")
        return path


class FileList(tuple[TaskFile, ...]):
    """The output files of a job, sorted by task."""

    __module__ = "tiflow.client.files"  # see `tiflow.compat.pickled_names`

    missing: tuple[str, ...] = ()  #: a message for each executor whose files are missing because it does not answer


def list_files(
    channels: ExecutorChannels, job: JobInfo, executors: Iterable[ExecutorInfo], history: Iterable[EndedTasks]
) -> FileList:
    """Ask all executors for the output files of a job. `history` contains the ends of its tasks."""
    files: list[TaskFile] = []
    silent: dict[str, str] = {}  #: uid → why that executor does not answer
    for executor in executors:
        if executor.state == "gone":
            silent[executor.uid] = f"executor {executor.name} is gone"
            continue
        try:
            found = channels.files(executor.address, executor.uid, job.uid)
        except Unavailable:
            silent[executor.uid] = f"executor {executor.name} does not answer"
            continue
        files += [
            TaskFile(
                index=file.index,
                attempt=file.attempt,
                name=file.name,
                size_bytes=file.size_bytes,
                executor=executor.name,
                address=executor.address,
                job_uid=job.uid,
            )
            for file in found
        ]
    newest: Counter[int] = Counter()
    for file in files:
        newest[file.index] = max(newest[file.index], file.attempt)
    files = [file for file in files if file.name and file.attempt == newest[file.index]]
    for file in files:
        vars(file)["_channels"] = channels  # not a field, because the fields are printed as JSON
    listed = FileList(sorted(files, key=lambda file: (file.index, file.name)))
    keeps_files = job.spec is not None and bool(job.spec.task.outputs)
    lost: Counter[str] = Counter()
    if silent and keeps_files:
        for ended in history:
            if ended.executor in silent:
                lost[silent[ended.executor]] += ended.stop - ended.start
    listed.missing = tuple(f"{why}, so the files of {tasks} tasks are missing" for why, tasks in lost.items())
    return listed
