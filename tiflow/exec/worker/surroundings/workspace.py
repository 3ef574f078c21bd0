"""The files of a worker's tasks: the directory in which they start, their inputs, and what they leave behind."""

import os
from collections.abc import Iterable
from contextlib import suppress

from tiflow.exec.data import layout, output_files
from tiflow.exec.worker.protocol.messages import WorkerBatch
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.exec.worker.surroundings.resources import WorkDirectory
from tiflow.exec.worker.surroundings.sent_directory import SentDirectory
from tiflow.exec.worker.surroundings.shared_directory import SharedDirectory
from tiflow.exec.worker.surroundings.unfinished import OpenFiles
from tiflow.spec.data.items import item_text
from tiflow.spec.model import TaskSpec
from tiflow.spec.placeholders import fill_outputs


class CannotCopyFiles(Exception):
    """The files of a task cannot be copied, for example because the disk is full."""


class Workspace:
    """The files of a worker's tasks: in its own `directory`, restored after each task, or in a `shared` directory."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.directory: WorkDirectory | SentDirectory | None = None
        self.sent: SentDirectory | None = None  #: the same object as `directory`, if the job has sent files
        self.shared: SharedDirectory | None = None
        self.open_files = OpenFiles()
        self._is_in_use = False  #: whether concurrent calls are using the directory, which must stay as it is

    def inherit(self, shared: SharedDirectory | None, written_files: set[int]) -> None:
        """Take over the files of a fork server."""
        self.shared = shared
        self.open_files.inherit(written_files)

    def enter(self, spec: TaskSpec) -> None:
        """Choose the working directory of this process, before its first task."""
        work_dir = self._settings.work_dir
        if self._settings.shares_work_dir:
            self.shared = self.shared or SharedDirectory(work_dir, spec.files.start if spec.files else "")
        elif spec.files is not None:
            self.directory = self.sent = SentDirectory(work_dir, spec.files.start)
        else:
            self.directory = WorkDirectory(work_dir, spec.directory)

    def before_loading(self, batch: WorkerBatch, index: int) -> None:
        """Provide the files of a task. Raises CannotCopyFiles."""
        if self._is_in_use:
            return
        try:
            if self.shared is not None:
                self.shared.begin(batch)
            elif self.sent is not None:
                self.sent.begin(batch, index)
        except OSError as error:
            raise CannotCopyFiles(str(error)) from None

    def after_loading(self, batch: WorkerBatch) -> None:
        """Keep the changes that the imports have made, because later tasks do not repeat the imports."""
        copy = self.shared or self.sent
        if copy is not None and not self._is_in_use:
            copy.keep_imports()
        self._is_in_use = batch.is_shared

    def was_changed(self) -> bool:
        """Go back to a private directory, and return whether the task has written files there, or has left it."""
        if self.directory is None:
            return False
        before = os.stat(".")
        return self.directory.go_back() or not os.path.samestat(before, os.stat("."))

    def collect_outputs(self, batch: WorkerBatch, index: int) -> Iterable[str]:
        """Store the output files of a task, and return lines for its log. Raises OSError, InvalidArgument."""
        spec = batch.spec
        kept = layout.new_files(self._settings.sandbox, index, batch.attempt)
        start, spared = (self.sent.start, self.sent.spared) if self.sent else (None, set())
        try:
            patterns = fill_outputs(
                spec, index, lambda: item_text(batch.items[index - batch.start]) if batch.items else str(index)
            )
        except ValueError as error:
            raise OSError(str(error)) from None
        return output_files.collect(self._settings.work_dir, patterns, kept, start, spared, spec.is_attached)

    def after_shared_calls(self) -> None:
        """Clean up after the last of the calls that have run side by side."""
        with suppress(OSError):  # no single call is to blame
            self.open_files.flush(search=False, may_have_raised=False)
            if self.directory is not None and self.directory.go_back():
                self.directory.clear()
        self._is_in_use = False
