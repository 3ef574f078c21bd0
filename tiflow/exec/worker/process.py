"""The parts of a worker process, and the steps that are the same whether its calls run in order or side by side."""

import sys
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from tiflow.exec.agent.actions import Stage
from tiflow.exec.worker import env_entry
from tiflow.exec.worker.connection import AgentConnection
from tiflow.exec.worker.forking.safety import ForkCheck
from tiflow.exec.worker.loading.functions import Functions
from tiflow.exec.worker.outcomes import NotLoaded, Outcomes
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.exec.worker.protocol.messages import IS_FIRST, WorkerBatch
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.exec.worker.recycling import Lifetime
from tiflow.exec.worker.stops import StopHandler
from tiflow.exec.worker.surroundings import integrations
from tiflow.exec.worker.surroundings.environment import TemplateVariables
from tiflow.exec.worker.surroundings.leftovers import Leftovers
from tiflow.exec.worker.surroundings.resources import Meter, apply_ulimits
from tiflow.exec.worker.surroundings.shared_directory import SharedDirectory
from tiflow.exec.worker.surroundings.streams import Streams
from tiflow.exec.worker.surroundings.workspace import Workspace
from tiflow.python import loop_state, previews, running
from tiflow.python.exiting import exit_process
from tiflow.spec.deployed.apps import DESCRIBE_APP
from tiflow.spec.model import LIMITED_LOADING, Python, TaskSpec, Ulimits

_UNLIMITED = Ulimits()


class Withdrawn(Exception):
    """The agent has given the first task of this process to another process, which was ready earlier."""


class Loaded(Struct, frozen=True):
    """What a worker process inherits from its fork server."""

    functions: Functions
    directory: SharedDirectory | None
    written_files: set[int]  #: the descriptors that the imports have opened for writing


class Worker:
    """Prepares the process for batches, loads their tasks, and decides whether the process can take more.

    `BatchRunner` or `SharedWorker` runs the tasks, with the help of the parts that this object holds."""

    def __init__(self, fd: int, memory: SharedMemory, settings: Settings, loaded: Loaded | None = None) -> None:
        self._settings = settings
        self.memory = memory
        self.meter = Meter()
        self.connection = AgentConnection(fd)
        self.streams = Streams(memory)
        self.variables = TemplateVariables()
        self.workspace = Workspace(settings)
        self.leftovers = Leftovers(memory, self.streams)
        self.outcomes = Outcomes(settings, memory, self.streams)
        self.functions = Functions(has_shared_copy=settings.shares_work_dir)
        self.lifetime = Lifetime(0)
        self.stops = StopHandler(memory)
        self.has_program = False  #: whether a first batch has dedicated the process to its program
        self._module_count = 0  #: the size of `sys.modules` when the last task was loaded; 0 before the first task
        self._is_first_task = True
        self._is_initializing = False
        running.once_per_version, running.retire_process = self._once_per_version, self.retire
        running.as_loading = self._as_loading
        if loaded is not None:
            self.functions = loaded.functions
            self.workspace.inherit(loaded.directory, loaded.written_files)

    def start_batch(self, batch: WorkerBatch, *, is_new_template: bool) -> None:
        """Give the process the global state that the tasks of a batch expect."""
        running.task_spec = batch.spec
        previews.mask_secrets = batch.mask if batch.spec.secrets else None
        self.stops.install()
        if not self.has_program:
            self._adopt_program(batch)
        self.variables.apply(batch, is_new_template=is_new_template)

    def _adopt_program(self, batch: WorkerBatch) -> None:
        """Bind this process for good to the directory, limits and packages of a batch. Later batches match them."""
        spec, settings = batch.spec, self._settings
        assert type(spec.work) is Python
        self.has_program = True
        self.memory.reach_task(batch.number, batch.start)  # the directory may hang, so the time limit must apply
        self.workspace.enter(spec)
        self.memory.enter_stage(Stage.LOADING)
        if not settings.is_limited and (spec.ulimits != _UNLIMITED or settings.lent):
            apply_ulimits(spec.ulimits, settings.cgroup, settings.lent)
        if spec.packages is not None or spec.files is not None:
            is_fork = self.functions.modules is not None
            self.variables.paths = env_entry.enter_for_batch(batch, settings.work_dir, has_packages=is_fork)
        if spec.setup:
            from tiflow.python import event_loop  # imported late: few processes need asyncio

            # A plain `setup` may create asyncio tasks, too. The loop's descriptors must not look like open files.
            event_loop.current()
        self.workspace.open_files.watch()
        self.lifetime = Lifetime(spec.recycle_after)
        if spec.work.function == DESCRIBE_APP and settings.shares_work_dir and not spec.image:
            running.check_forks = ForkCheck(spec, self.functions).check_deploy

    def load(
        self, batch: WorkerBatch, index: int, host: running.WorkflowHost
    ) -> tuple[Callable[..., bytes], tuple[Any, ...]]:
        """Provide the files of a task, and return its function and arguments as `Functions.find` does.

        Raises:
            Withdrawn: The task must not run here. The process has loaded its program, and is warm.
            NotLoaded: The code of a deployed version has failed to load.
        """
        try:
            self.workspace.before_loading(batch, index)
            found = self.functions.find(batch, index, host)
            if self.connection.is_in_child:  # an import or an initializer has forked
                exit_process()
            if self._module_count != len(sys.modules):
                integrations.install_for_libraries()
            self.workspace.after_loading(batch)
            if self.functions.modules is not None:
                self.functions.modules.note_imports()
            if not self._module_count:
                self.leftovers.keep_children()
            self._module_count = len(sys.modules)
        except BaseException as error:
            if self.connection.is_in_child or not self.functions.lacks_deployed_code(batch):
                raise
            self.retire()
            raise NotLoaded(error) from None
        finally:  # not even the error of a task that was withdrawn may be published
            if self._is_first_task and not self.connection.is_in_child:
                self._is_first_task = False
                if not self.memory.keep_first_task():
                    raise Withdrawn
        if not self._is_initializing:  # another call of a shared process will wait for that too
            self.memory.begin_function()
        return found

    def _as_loading(self, initialize: Callable[[], object]) -> None:
        if not running.follows(LIMITED_LOADING):
            initialize()
            return
        self._is_initializing = True
        self.memory.enter_stage(Stage.LOADING)
        try:
            initialize()
        finally:
            self._is_initializing = False
            self.memory.begin_function()

    def _once_per_version(self, start_up: Callable[[], object]) -> None:
        """Call `start_up` in only one worker of this version on this executor. The task cannot time out meanwhile."""
        self.memory.enter_stage(Stage.TRANSFERRING)
        try:
            self.start_up_if_first(start_up, self.connection.ask_about_start_up)
        finally:
            self.memory.begin_function()

    def start_up_if_first(self, start_up: Callable[[], object], ask: Callable[[], bytes]) -> None:
        """Call `start_up` if this is the executor's first worker of its version to ask; else wait for that worker.

        `ask` sends START_UP to the agent, and returns the reply."""
        if ask() != IS_FIRST:
            return
        try:
            start_up()
        finally:
            if self.connection.is_in_child:  # the start-up has forked, and the task must not run twice
                exit_process()
            ask()

    def takes_calls(self) -> bool:
        """Whether this process may begin another call. Otherwise it is replaced once it is idle."""
        if self.lifetime.calls_left <= 0 or self.lifetime.is_too_large:
            return False
        if loop_state.loop is not None and loop_state.loop.is_closed():  # with the connections and tasks of `setup`
            return False
        if self.workspace.sent is not None and self.workspace.sent.is_spent:
            return False
        return self.functions.is_reusable

    def retire(self) -> None:
        """Begin no more calls in this process."""
        self.functions.is_reusable = False

    def measure(self, spec: TaskSpec, *, is_idle: bool) -> str:
        """Measure the memory after a call. Return a line for its log if the process is too large, otherwise ""."""
        assert type(spec.work) is Python
        resident_bytes = self.meter.resident_bytes()
        room_bytes = self.memory.report_size(resident_bytes)
        reserved_bytes = spec.resources.get("memory", 0)
        return self.lifetime.measure(spec.work.function, resident_bytes, reserved_bytes, room_bytes, is_idle=is_idle)

    def become_idle(self, last: WorkerBatch) -> None:
        """Tell the agent what this process can do after the batch that it has run last."""
        if self.functions.modules is not None:
            self.functions.modules.note_imports()
        if self.leftovers.threads:
            self.leftovers.report_threads()
        is_bound_to_job = self.leftovers.must_end_with_job()
        if not last.is_shared:  # a shared call has a log of its own, and was measured already
            notice = self.measure(last.spec, is_idle=True)
            if notice:
                self.streams.write_error(notice)
        self.memory.become_idle(is_bound_to_job=is_bound_to_job, must_recycle=not self.takes_calls())
