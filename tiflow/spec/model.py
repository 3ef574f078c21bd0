"""The records that describe a job: its tasks, what they run and need, and their results.

Records are immutable and compared by content.
"""

from typing import Annotated, Literal, NamedTuple, TypeAlias

from msgspec import Meta, Struct, msgpack
from msgspec.structs import replace

from tiflow.spec.limits import LimitUse
from tiflow.spec.record import Record, Since
from tiflow.spec.rules import Between, Id, InProject, Length, OneOf, OptionalId

Millis: TypeAlias = int  #: milliseconds; since the Unix epoch if the name ends in `at_ms` or `now_ms`

CALLER_SETTINGS_MAX = 256  #: options of a call to a deployed function; each entry of `env` counts as one
TASKS_PER_JOB_MAX = 10_000_000
SPEC_BYTES_MAX = 4 << 20
STDLIB = "{python-stdlib}"  #: placeholder in patterns for the directory of Python's standard library
ATTEMPTS_MAX = 1_000_000
UNLIMITED_RETRIES = -1
QUOTA_MAX = 1_000_000_000  #: upper bound of a project's quotas for slots, tasks and jobs
ITEMS_PER_BLOCK = 256  #: items per encoded block of `TaskSpec.items`
RESULT_INLINE_BYTES_MAX = 256  #: size of a result of a batch in the log; larger ones stay in the executor's store
DURABLE_INLINE_BYTES_MAX = 16 << 10  #: the same with `TaskSpec.has_durable_result`; larger ones become blobs
#: The same for exceptions, and with `TaskSpec.is_replayed`. One map or workflow may collect thousands of such values,
#: which stay in the masters' memory until it ends.
COLLECTED_INLINE_BYTES_MAX = 4 << 10
URL_CHARS_MAX = 2_000  #: length of the URL of a result in a shared store
ERROR_CHARS_MAX = 1_000
TRACEBACK_CHARS_MAX = 32 << 10
# The next two limits are part of the format: they also apply when a log or a snapshot is read.
TEXT_CHARS_MAX = 200  #: length of the preview of a call's arguments or result; see `tiflow.python.previews`
KEPT_TEXT_CHARS_MAX = 4_000  #: length of the preview that is shown for a large result or exception
BLOCKED_MAX = 100  #: blocked tasks per executor, in addition to one per slot; each is a process
PREEMPTED = "preempted"  #: why the leader stops a task for a more urgent one, and the outcome of that attempt
CALLS_PER_WORKER_MAX = 4_000
DEVICE = 1_000  #: the amount of the resource `gpu` that is one whole device
#: the variables that tell NVIDIA's and AMD's libraries which devices a process may use
DEVICE_VARIABLES = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
RESOURCES_MAX = 32  #: resources that a task needs or an executor has
AMOUNT_MAX = 1 << 53  #: amount of a resource, and of reported usage
LABEL_CHARS_MAX = 256  #: length of the value of a label
REGEX_CHARS_MAX = 256
SELECTORS_MAX = 32  #: selectors per task
TOKEN_CHARS_MAX = 128  #: length of submission tokens, executor uids and boot ids

RETRY_ON_MAX = 100  #: exit codes or exception types in `RetryPolicy.retry_on`
TASK_FAILED = "tiflow.errors:TaskFailed"  #: the name of `tiflow.TaskFailed` in `RetryPolicy.retry_on`
#: stands for the functions in the option `retry_on`, which a worker process finds in the task itself
RETRY_FUNCTION = "tiflow:function"
#: the function of a job that posts an event to a URL. Stored specs have this name, so it names no real module
WEBHOOK = "tiflow.builtin:webhook"
NOTIFICATION = "notification"  #: the type of the job that delivers an event to a URL
DEFAULT_PROJECT = "default"
CRON_CHARS_MAX = 256
DAY_S = 86_400
DAY_MS = DAY_S * 1_000
CLIENT_TTL_MS_MAX = DAY_MS
TIMEOUT_MS_MAX = 30 * DAY_MS
KEEP_MS_MAX = 3_650 * DAY_MS
#: A job with a longer `keep` is *promised*. This is not the setting `archive.keep`, so no setting revokes a promise.
ORDINARY_KEEP_MS_MAX = 7 * DAY_MS
DELAY_MS_MAX = 3_650 * DAY_MS
START_AT_MS_MAX = 253_402_214_400_000  #: the last day of the year 9999, after which Python has no dates
UNIQUE_CHARS_MAX = 256
KEEP_WARM_MS = 600_000
RECYCLE_AFTER_MAX = 1_000_000_000
GRACE_MS = 5_000
LEASE_MS_MAX = 3_600_000
GRACE_MS_MAX = 3_600_000
LABELS_MAX = 64  #: labels per job
HEADERS_MAX, HEADERS_CHARS_MAX = 32, 8 << 10  #: headers of a call, and the length of their names and values together
OUTPUTS_MAX = 100
INPUTS_MAX = 10_000  #: patterns per job
TASK_FILES_MAX = 100_000  #: inputs of one task
SECRETS_MAX = 32  #: per task
SECRET_BYTES_MAX = 32 << 10
SECRET_FILE = "file:"  #: prefix of a secret that is a file on the executor
INLINE_BYTES_MAX = 64 << 10  #: size of a value, or of a list of items, in the log; larger ones are blobs
BLOB_BYTES_MAX = 1 << 40
ATTACHMENTS_MAX = 5_000  #: per job, or per batch of submitted calls
ARGUMENTS_MAX = 10_000  #: positional or named arguments of a call by name
REQUIREMENTS_MAX = 1_000
BY_CHARS_MAX = 128  #: length of the name of a request's caller
#: the variables that set the number of threads of OpenMP, BLAS and similar libraries
THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "NUMBA_NUM_THREADS",
)


class Blob(NamedTuple):
    """Data in the stores of the cluster, which is not in the log (`tiflow.store`). Each project has its own blobs."""

    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$", min_length=64, max_length=64)]
    size_bytes: Annotated[int, Meta(ge=0, le=BLOB_BYTES_MAX)]


class Selector(Record, frozen=True):
    """A condition on an executor's labels."""

    key: Id
    #: operator; a regex uses RE2's syntax and must match the whole label. With "allows", the label holds
    #: patterns, and one of them must match the value, which is the full name of an image
    op: Annotated[str, OneOf(("eq", "neq", "in", "exists", "regex", "allows"))] = "eq"
    values: tuple[str, ...] = ()


class InputJob(Record, frozen=True, array_like=True):
    """A job among the arguments of a call. The call waits until that job has ended, and receives its result."""

    uid: Annotated[int, Between(1, (1 << 63) - 1)]
    #: the tasks [start, stop) need the result; if `stop` is 0, all tasks need it
    start: Annotated[int, Between(0, TASKS_PER_JOB_MAX)] = 0
    stop: Annotated[int, Between(0, TASKS_PER_JOB_MAX)] = 0
    result: bytes | Blob | None = None  #: the encoded result, which the leader adds for the executor

    def is_for(self, start: int, stop: int) -> bool:
        """Whether one of the tasks [start, stop) needs the result."""
        return not self.stop or (self.start < stop and start < self.stop)


class Command(Record, frozen=True, tag="command", tag_field="work"):
    """A program that each task runs. `{index}` and `{item}` are replaced in argv, cwd, stdin and `env`."""

    argv: tuple[str, ...]
    cwd: str = ""
    #: with "stdout", the program's output is the result of the task; with "", there is no result
    result: Annotated[str, OneOf(("", "stdout"))] = ""
    stdin: str = ""  #: the text that the program reads; `Files` has the other kinds of input
    attached: bool = False  #: see `Python.attached`
    reader: str = ""  #: see `Python.reader`
    input_jobs: tuple[InputJob, ...] = ()  #: the jobs in the items; see `tiflow.spec.data.items.job_item`


class Program(Record, frozen=True):
    """One version of a client's code, or one deployed version. Jobs of the same program share worker processes."""

    #: If "", no other job shares the worker processes. This is the case for job files, whose code may change at any
    #: time.
    id: Annotated[str, Length(0, TOKEN_CHARS_MAX)] = ""
    #: the client's directories of installed packages, appended to sys.path if the worker runs the same `python`
    installed: tuple[str, ...] = ()
    python: str = ""  #: minor version of the client, for example 3.11; "" for a deployed version
    #: the selectors of an app, which also apply to the steps, children and calls that its functions submit
    selectors: tuple[Selector, ...] = ()

    @property
    def is_deployed(self) -> bool:
        return bool(self.id) and not self.python


class StepPart(Record, frozen=True):
    """The arguments or the result of a step."""

    number: int  #: 0 with `is_arguments` is the input of the workflow itself
    order: int  #: see `RecordedStep`; a retry may give the number to another step
    is_arguments: bool = False


class CheckedRun(Record, frozen=True):
    """The workflow whose recorded steps a check replays. It is in the same project as the check."""

    id: str
    uid: int
    key: str
    from_step: int = 0  #: the first step to leave out, along with all later steps; 0 keeps all steps
    input_jobs: tuple[InputJob, ...] = ()  #: with the results that the masters have kept for the workflow
    #: if set, the check converts this value for a user, and reports a `steps.Verdict` only if that is impossible
    reads: StepPart | None = None

    __added_fields__ = ("reads",)  # see `digests._record_values`


FIRST_RULES = 1  #: see `Python.rules`
FILLED_KEYS = 2  #: the `unique` keys of decorators have placeholders, and steps must not lose `inputs` or `outputs`
UNSET_FIELDS = 3  #: the models within the value of a typed signal keep their unset fields
EQUAL_JOINS = 4  #: without `if_exists`, a start joins only a job with equal arguments
READ_ONLY_DATABASES = 4  #: tasks cannot write to SQLite files in the copy of their directory
OWN_KEYS = 4  #: a call cannot read an idempotency key that another effect may have used
LIMITED_LOADING = 4  #: loading has a time limit even without `timeout`
SURROUNDED_BATCHES = 4  #: middleware surrounds a batch, and not each of its calls
DATA_OUTBOXES = 4  #: an outbox holds only data unless the user says otherwise
GUARDED_ITEMS = 4  #: an item with punctuation is refused in any text of a command that has whitespace
FAILING_EXITS = 5  #: `sys.exit(0)` is a failure. The `function` of a job file stays at the rules before this one
MEMORY_UNITS = 5  #: a `memory` below 1 MiB needs a unit
EXACT_NUMBERS = 5  #: JSON numbers keep their digits in the `Decimal` of a model, and 1.0 is a float for `int | float`
STATELESS_TOOLS = 5  #: an agent's toolset must not keep state that its steps would lose
STRICT_FUTURES = 5  #: a workflow must not take a future for its value, or discard that of a signal or a timer
MAPS_OF_ROWS = 5  #: a table is refused as the items of a map
CURRENT_RULES = FAILING_EXITS


def running_code_follows(rule: int) -> bool:
    """Whether a rule applies to the running code. `tiflow.python.running`, which knows the task, replaces this."""
    return True


#: "never" is `fork = false`. Executors treat the other two alike, but stored versions contain both.
#: See `AppSpec` for the rest of this setting.
ForkMode: TypeAlias = Literal["never", "auto", "shared"]


class Python(Record, frozen=True, tag="python", tag_field="work"):
    """Calls of Python functions, which run in reused worker processes.

    The item of a task holds its arguments (`tiflow.python.encoding`). Without items, the argument is the task's
    index.
    Only clients and worker processes load the pickles.
    """

    function: str  #: module:qualified.name; if `functions` is set, this is only a display name
    path: tuple[str, ...] = ()  #: put in front of sys.path
    functions: tuple[bytes, ...] = ()  #: pickled functions; each item selects one of them, by default the first
    main: bytes = b""  #: the name and the package of the client's script (`tiflow.python.pickling.script`)
    python: str = ""  #: minor Python version of the client, such as 3.11, which the worker must match; "" accepts any
    cloudpickle: str = ""  #: the client's cloudpickle version; the worker needs the same major version
    #: "workflow" for the function of a workflow, and "step" for one of its steps. The item of either holds the
    #: arguments as described in `tiflow.spec.steps`
    runs_as: Annotated[str, OneOf(("task", "workflow", "step"))] = "task"
    #: the user's modules and, for a workflow, its function and `main` (`tiflow.python.code`); a blob is an attachment
    code: bytes | Blob = b""
    initializer: bytes = b""  #: pickled (function, arguments) that each worker process calls before its first call
    attached: bool = False  #: whether the calls belong to a client process, which reads their results as they arrive
    #: a random name, known only to that client, under which executors serve it the output of the calls; may be ""
    reader: str = ""
    program: Program = Program()
    #: Set if the caller knew only the name of `function`: the names of the call options that the caller passed. The
    #: worker rejects a task whose decorator sets other options, because it is too late to apply them.
    options: tuple[str, ...] | None = None
    #: APP/FUNCTION if this calls a function of an app in the job's project (`deployed.apps`). `program.id` is then
    #: the version whose code the task spec contains, or "" if the task spec has no code yet.
    deployed: str = ""
    checks: CheckedRun | None = None  #: if set, this workflow runs no steps and only records a `steps.Verdict`
    input_jobs: tuple[InputJob, ...] = ()  #: see `tiflow.python.pickling.input_jobs`
    #: The newest rules that the code follows, so that stored code keeps its behavior. The work that a workflow
    #: starts inherits it.
    rules: int = FIRST_RULES
    #: Tells functions with the same name apart, for example in two scripts; see `tiflow.python.identity`. It is
    #: set only if an option needs it.
    identity: Annotated[str, Length(0, TOKEN_CHARS_MAX)] = ""
    #: Whether workers may be forks of a process that has imported the app. It always accompanies `program`.
    fork: ForkMode = "never"

    __added_fields__ = ("rules", "identity", "fork")  # see `digests._record_values`


Work: TypeAlias = Command | Python
GROUP_LABEL = "group"  #: the label that holds the name of an executor's `ExecutorGroup`
CONTAINERS_LABEL = "containers"  #: set on executors that can run tasks with an image
IMAGES_LABEL = "images.allowed"  #: the patterns of the setting with this name, separated by spaces
IMAGES_LABEL_CHARS_MAX = 4_096
USERS_LABEL = "sandbox.users"  #: "per-project", or "shared" if all tasks run as the user of their executor
INTERPRETERS_LABEL = "python.of-apps"  #: every executor has this label, because stored versions select it


def is_automatic(label: str) -> bool:
    """Whether executors set this label automatically."""
    of_sandbox = "sandbox", "sandbox.kernel", USERS_LABEL
    return label in ("python", INTERPRETERS_LABEL, *of_sandbox, CONTAINERS_LABEL, IMAGES_LABEL)


class Dedication(Record, frozen=True):
    """Restricts the work that an executor receives. A call must meet both conditions."""

    projects: tuple[str, ...] = ()  #: the only projects whose calls may run there; if empty, all projects
    label: str = ""  #: the name of a label that a call must select; "" if it needs no selector


class ExecutorGroup(NamedTuple):
    """Identical executors that an autoscaler starts and stops. The fields describe a single executor."""

    name: str
    slots: int
    labels: dict[str, str]  #: including GROUP_LABEL
    capacity: dict[str, int]  #: in the units of `TaskSpec.resources`; cpu and memory are unlimited if missing
    dedication: Dedication | None = None


class RetryPolicy(Record, frozen=True):
    """The rules for retries of failed tasks.

    Fields that are None are filled in when the job is submitted: from DEFAULT_RETRY for tasks, and from DURABLE_RETRY
    for the function of a workflow.
    """

    #: attempts per task, including the first one; attempts that were lost with their executor do not count. 0 means
    #: unlimited
    attempts: Annotated[int | None, Between(1, ATTEMPTS_MAX, or_zero=True)] = None
    #: delay before the second attempt, in seconds; each further delay is twice as long
    backoff_s: Annotated[float | None, Between(0, 30 * DAY_S, whole=False)] = None
    #: longest delay, in seconds
    backoff_max_s: Annotated[float | None, Between(0, 30 * DAY_S, whole=False)] = None
    #: the exit codes of commands, or the exception types of functions, that are retried; () means all failures. A
    #: type is "module:QualName" or a bare name, and includes its subclasses. TASK_FAILED adds crashes and timeouts
    retry_on: Annotated[tuple[int | str, ...], Length(0, RETRY_ON_MAX)] = ()

    def allows_retry(self, failures: int) -> bool:
        """Whether a task may start again after this many failures."""
        return self.attempts == 0 or failures < (self.attempts or 1)

    @property
    def retries_crashes(self) -> bool:
        """Whether `retry_on` includes failures without an exception or an exit code, such as crashes and timeouts."""
        return not self.retry_on or TASK_FAILED in self.retry_on

    def with_defaults(self, defaults: "RetryPolicy") -> "RetryPolicy":
        """Fill the fields that are not set from `defaults`. A default limit never shortens an explicit backoff."""
        if self.backoff_s is not None and defaults.backoff_max_s is not None:
            defaults = replace(defaults, backoff_max_s=max(defaults.backoff_max_s, self.backoff_s))
        names = [name for name in self.__struct_fields__ if getattr(self, name) in (None, ())]
        return replace(self, **{name: getattr(defaults, name) for name in names})


DEFAULT_RETRY = RetryPolicy(1, 1.0, 300.0)  #: for tasks and commands
#: for crashes of a workflow function. The count of crashes is reset after each step
DURABLE_RETRY = RetryPolicy(10, 0.1, 10.0)


class PlacementPolicy(Record, frozen=True):
    """The rules for distributing tasks over the executors that match their selectors and resources.

    `max_per_executor` is a hard limit. The other fields are preferences: no task waits because of them.
    """

    #: "spread" distributes the tasks evenly; "binpack" fills up the executors with the fewest free slots first
    strategy: Annotated[str, OneOf(("spread", "binpack"))] = "spread"
    #: label, for example "zone", over whose values the tasks are distributed evenly. Executors without the label
    #: count as one more value
    spread_over: OptionalId = ""
    #: tasks of the job that may run on an executor at the same time; 0 means unlimited
    max_per_executor: Annotated[int, Between(0, TASKS_PER_JOB_MAX)] = 0


class Ulimits(Record, frozen=True):
    """Limits of each attempt of a task. 0 means unlimited."""

    #: memory of all processes of an attempt together; an attempt that exceeds it is killed. On executors that cannot
    #: create cgroups, it limits the private memory of each process, whose allocations then fail (RLIMIT_DATA)
    memory_bytes: Annotated[int, Between(16 << 20, 1 << 50, or_zero=True)] = 0
    #: open files of each process
    open_files: Annotated[int, Between(16, 1 << 20, or_zero=True)] = 0
    # with less than 64 KiB, each write would start a new log file
    #: size of stdout, and of stderr, that is kept; the oldest output is removed first. 0 uses the executor's limit
    output_bytes: Annotated[int, Between(64 << 10, 1 << 40, or_zero=True)] = 0
    #: niceness as in nice(2); 19 yields the processor to all other processes
    nice: Annotated[int, Between(0, 19)] = 0


class Attachment(Record, frozen=True, array_like=True):
    """A blob that tasks need. Their executor fetches it before they start."""

    blob: Blob
    #: value: a pickle refers to it; items: a msgpack array with the items of the tasks [start, stop);
    #: pack: files for the tasks (`tiflow.spec.data.packs`); file: a large file that a pack names;
    #: packages: the content of `Packages.file`
    role: Annotated[str, OneOf(("value", "items", "pack", "file", "packages"))] = "value"
    start: Annotated[int, Between(0, TASKS_PER_JOB_MAX)] = 0
    stop: Annotated[int, Between(0, TASKS_PER_JOB_MAX)] = 0  #: 0 means that all tasks need the blob

    def is_for(self, start: int, stop: int) -> bool:
        """Whether one of the tasks [start, stop) needs the blob."""
        return not self.stop or (self.start < stop and start < self.stop)


class Files(Record, frozen=True):
    """Client files that tasks receive. The client sends them as attachments when it submits the job.

    `{item}` and `{index}` are replaced in `inputs` and `stdin_file`.
    """

    base: str  #: absolute path to which `inputs` and `stdin_file` are relative; "" if the job has no client machine
    working_dir: str = ""  #: absolute path of the project's directory
    inputs: Annotated[tuple[str, ...], Length(0, INPUTS_MAX)] = ()  #: patterns of further files
    stdin_data: bytes = b""
    stdin_file: str = ""
    #: whether the attachments contain the files. If so, relative paths in `TaskSpec.work` are relative to `start`
    is_sent: bool = False
    start: str = ""  #: the directory within the copy in which tasks start; "" for the top level
    has_src: bool = False  #: whether the modules of `working_dir` are in its directory `src`

    @property
    def has_directory(self) -> bool:
        """Whether each task runs in a copy of these files."""
        return bool(self.working_dir or self.inputs)


class Packages(Record, frozen=True):
    """The Python environment of tasks. At most one field is set; if none is, the environment has no packages."""

    requirements: Annotated[tuple[str, ...], Length(0, REQUIREMENTS_MAX)] = ()  #: as in a requirements file
    #: path on the client of a requirements file, pyproject.toml or uv.lock. Its content is an attachment
    file: str = ""
    prebuilt: str = ""  #: absolute path of an environment on the executors, or its name in their settings


class FollowUpEvent(Record, frozen=True):
    """The event that started an `on_failure` or `on_success` job. Times that do not apply are 0."""

    state: str  #: failed or succeeded; not-started if a schedule could not start its job
    job_id: str = ""
    error: str = ""
    schedule: str = ""
    submitted_at_ms: Millis = 0
    started_at_ms: Millis = 0
    ended_at_ms: Millis = 0
    reason: str = ""  #: why the job has failed: "exception", "timeout", "crash" or "other"; "" after a success


class ScheduledTime(Record, frozen=True):
    """The time that a run of a schedule is for. The steps, children and follow-ups of the run inherit it."""

    local: Annotated[str, Length(1, TOKEN_CHARS_MAX)]  #: in ISO 8601, with the offset of `timezone`
    timezone: Annotated[str, Length(1, TOKEN_CHARS_MAX)]
    run_id: str = ""
    at_ms: Millis = 0  #: the same time as `local`; 0 for a run that was started manually
    until_ms: Millis = 0  #: the next time of the schedule after this one


class AppSpec(Record, frozen=True):
    """What a deployed version says about its tasks, and their decorators do not. The work that these tasks start
    inherits it, and no option changes it."""

    defaults: bytes = b"{}"  #: the app's `defaults`, as JSON
    modules: tuple[str, ...] = ()  #: the modules with the app's functions, which a fork server imports
    middleware: tuple[str, ...] = ()  #: the modules that install middleware or Sentry, which every worker imports
    qualified: tuple[str, ...] = ()  #: the names of functions that include a module; see `apps.qualified_name`
    startable: tuple[str, ...] | None = None  #: the functions that the version's workflows may start; None: any
    shared_as: str = ""  #: the name of the app whose directories the workers share; "": each has its own
    #: whether workers are forks even of a process that seems unsafe; "prefork": only if Celery would fork it too
    forks_anyway: Literal["", "always", "prefork"] = ""
    #: The `requires-python` of an app with `packages`, and "" for other apps. With None, the tasks never run in an
    #: interpreter of their own. See decisions/interpreters.md.
    requires_python: str | None = None
    celery: bytes = b""  #: for a Celery application, its `CelerySettings` as JSON
    broker_url: str = ""  #: the value of CELERY_BROKER_URL, unless something else sets that variable
    is_converted: bool = False  #: whether `tiflow.compat.versions` has read this record from another form
    is_installed: Annotated[bool, Since(5)] = False  #: whether the version has an `installed_digest`


NO_APP = AppSpec()


class TaskSpec(Record, frozen=True):
    """The description that `count` tasks have in common. A job with a `count` of 0 succeeds at once."""

    work: Work
    count: Annotated[int, Between(0, TASKS_PER_JOB_MAX)] = 1
    #: msgpack arrays of ITEMS_PER_BLOCK items (the last may be shorter). Without items, tasks receive their index
    items: tuple[bytes, ...] = ()
    selectors: Annotated[tuple[Selector, ...], Length(0, SELECTORS_MAX)] = ()
    retry: RetryPolicy = RetryPolicy()
    timeout_ms: Annotated[Millis, Between(0, TIMEOUT_MS_MAX)] = 0  #: run time limit per attempt; 0 means unlimited
    grace_ms: Annotated[Millis, Between(0, GRACE_MS_MAX)] = GRACE_MS  #: time between SIGTERM and SIGKILL
    #: resources that each task needs while it runs: cpu and gpu in thousandths, memory in bytes, others in units
    resources: dict[str, int] = {}
    placement: PlacementPolicy = PlacementPolicy()
    ulimits: Ulimits = Ulimits()
    #: The directory in which tasks start, if it exists on the executor. Otherwise, or if this is "", each task starts
    #: in its own empty directory, which `outputs` requires.
    directory: str = ""
    #: patterns of the files that are kept with the job when a task has ended
    outputs: Annotated[tuple[str, ...], Length(0, OUTPUTS_MAX)] = ()
    #: absolute pattern of files whose names are the items; they are read at submission, or at each run of a schedule.
    #: `count` is 0 until then
    items_glob: str = ""
    items_file: str = ""  #: absolute path of a file whose lines are the items; also read later
    #: environment variables with secret values, each mapped to its source: PROJECT/NAME, or file:PATH on the executor
    secrets: Annotated[dict[str, str], Length(0, SECRETS_MAX)] = {}
    attachments: Annotated[tuple[Attachment, ...], Length(0, ATTACHMENTS_MAX)] = ()  #: see `Attachment`
    files: Files | None = None  #: client files that tasks receive
    packages: Packages | None = None  #: None: tasks run in the environment of their executor
    cause: FollowUpEvent | None = None  #: set by the masters in follow-ups; tasks receive it in TIFLOW_EVENT
    #: Whether the key of a task depends on its item instead of its index. The masters set this if they read distinct
    #: items for a scheduled run, because that run may find more or fewer items after a restore.
    keys_by_item: bool = False
    env: dict[str, str] = {}  #: environment variables; the executor expands `$NAME` in the values
    setup: str = ""  #: module:function that each worker process calls once, before it imports the code of the tasks
    #: time for which an idle worker process waits for the next call of its program
    keep_warm_ms: Annotated[Millis, Between(0, DAY_MS)] = KEEP_WARM_MS
    #: calls after which a worker process is replaced by a fork; 0: the option is not set
    recycle_after: Annotated[int, Between(0, RECYCLE_AFTER_MAX)] = 0
    #: limits that each task acquires together before it starts. A workflow holds them from its start to its end
    limits: tuple[LimitUse, ...] = ()
    #: async calls that may share one worker process, its slot and its `resources`
    calls_per_worker: Annotated[int, Between(1, CALLS_PER_WORKER_MAX)] = 1
    scheduled: ScheduledTime | None = None  #: set by the schedule that starts the job
    gang: bool = False  #: whether all tasks start together or not at all, and restart together
    image: str = ""  #: name of the container image in which the tasks run; "": they run on the machine
    preemptible: bool = False  #: whether a more urgent task may stop an attempt, which then runs again
    show_values: bool = True  #: whether users see previews of the tasks' arguments and results
    #: Whether a workflow may record the result as the value of a step. The leader sets this. A large result then
    #: becomes a blob even if there is a shared store, because it must outlive its job. A Python step always
    #: treats its result that way, so there this field means `StepReply.needs_blobs`.
    is_replayed: bool = False
    #: how long an attempt may go without a report, a checkpoint or a published value; 0 means unlimited
    heartbeat_ms: Annotated[Millis, Between(0, TIMEOUT_MS_MAX)] = 0
    #: how long an attempt may continue without the masters; 0 means that the option is not set
    lease_ms: Annotated[Millis, Between(0, LEASE_MS_MAX)] = 0
    at_most_once: bool = False  #: whether an interrupted attempt fails instead of running again
    app: Annotated[AppSpec, Since(5)] = NO_APP
    has_rows: Annotated[bool, Since(5)] = False  #: whether the items are the rows of a table, such as `items_file`

    __added_fields__ = ("lease_ms", "at_most_once", "app", "has_rows")  # see `digests._record_values`

    @property
    def threads(self) -> int:
        """The default of THREAD_VARIABLES: the whole cores of the resource `cpu`, and at least 1. 0 without `cpu`."""
        cpu_milli = self.resources.get("cpu", 0)
        return cpu_milli and max(1, cpu_milli // 1_000)

    @property
    def gpu_function(self) -> str:
        """The name of the function if it reserves a GPU, otherwise "". Such a function shares its worker processes
        with no other function, because what it keeps on a device stays there until the process exits."""
        if type(self.work) is Python and self.resources.get("gpu"):
            return self.work.function
        return ""

    @property
    def has_pages(self) -> bool:
        """Whether the items are in attachments."""
        return any(one.role == "items" for one in self.attachments)

    @property
    def has_durable_result(self) -> bool:
        """Whether the task succeeds only once its result can survive a power cut or the loss of a machine.

        This is true for a single task. Other tasks, including submitted calls, run as batches.
        """
        return self.count == 1 and not self.is_attached

    @property
    def is_workflow(self) -> bool:
        """Whether the task runs the function of a workflow, and not one of its steps."""
        return type(self.work) is Python and self.work.runs_as == "workflow"

    @property
    def is_workflow_or_step(self) -> bool:
        """Whether the task runs the function of a workflow or of a step. A command is neither."""
        return type(self.work) is Python and self.work.runs_as != "task"

    @property
    def is_attached(self) -> bool:
        """See `Python.attached`."""
        return self.work.attached

    @property
    def checks(self) -> CheckedRun | None:
        """See `Python.checks`."""
        if type(self.work) is not Python:
            return None
        return self.work.checks

    @property
    def items_from(self) -> str:
        """The pattern or file from which the items have yet to be read; "" if there is none."""
        return self.items_glob or self.items_file


#: stands for the task of a `JobSpec` that only holds options. The masters do not start such a job
NO_TASK = TaskSpec(Command(()), 0)


class CallDetails(Record, frozen=True):
    """What the caller of a deployed function has sent besides the arguments; see `tiflow.spec.deployed.calls`."""

    positional: Annotated[int, Between(0, ARGUMENTS_MAX)] = 0  #: number of positional arguments of each task
    keywords: Annotated[tuple[str, ...], Length(0, ARGUMENTS_MAX)] = ()  #: names of the other arguments
    #: for each argument, the limit keys derived from it, as in `LimitUse.keys`; empty if it cannot be a key
    keys: tuple[tuple[str, ...], ...] = ()
    #: the fields that the caller has set, such as "timeout_ms" and "env.MODE"
    explicit: Annotated[tuple[str, ...], Length(0, CALLER_SETTINGS_MAX)] = ()
    overrides: TaskSpec | None = None  #: holds the values of the `explicit` fields
    #: whether the caller sends its own copy of a function that has the option `cron`, and that an app may schedule
    has_cron: bool = False


IfExists: TypeAlias = Literal["join", "queue", "replace"]


class StartSignal(Record, frozen=True):
    """The option `signal`."""

    name: str
    data: bytes  #: the value, as `calls.encode` returns it


class JobSpec(Record, frozen=True):
    """The description of a job, as submitted. `load_job` reads one from a file.

    This record is opaque: pass it to the methods that accept it. Its fields, also in JSON, may change in any release.
    """

    #: id of the job, which is unique in its project. If it is "", the client generates an id
    id: Annotated[str, InProject()]
    task: TaskSpec = NO_TASK  #: what the tasks of the job run and need, and how many there are
    priority: Annotated[int, Between(0, 100)] = 50  #: priority from 0 to 100; jobs with a higher priority run first
    #: key-value pairs by which lists of jobs can be filtered
    labels: Annotated[dict[str, str], Length(0, LABELS_MAX)] = {}
    #: the job fails as soon as this many tasks have failed after their last retry; with 0, all tasks run
    max_failures: Annotated[int, Between(0, TASKS_PER_JOB_MAX)] = 0
    #: time limit from the submission, or from the end of its delay, to the end of the job; 0 means unlimited
    job_timeout_ms: Annotated[Millis, Between(0, TIMEOUT_MS_MAX)] = 0
    #: time limit from the submission, or from the end of its delay, until a task is first placed; 0 means unlimited
    queue_timeout_ms: Annotated[Millis, Between(0, TIMEOUT_MS_MAX)] = 0
    #: how long the job is kept after it ends; None uses `[archive]` in the masters' settings
    keep_ms: Annotated[Millis | None, Between(0, KEEP_MS_MAX)] = None
    project: Id = DEFAULT_PROJECT  #: project whose quotas and share of the slots the job uses
    #: whether tasks can be added while the job runs, as in workflows and in the jobs of a client's `submit` calls
    open: bool = False
    #: job that starts in the same project when this one has failed, or when its schedule cannot start it
    on_failure: "JobSpec | None" = None
    on_success: "JobSpec | None" = None  #: job that starts when this one has succeeded
    is_call: bool = False  #: whether the job is a single call, whose only item holds the arguments; see `is_map`
    call: CallDetails | None = (
        None  #: details of a call by name; may be None if that call has no arguments and no options
    )
    #: time from the submission until the job may start; 0 means no delay
    delay_ms: Annotated[Millis, Between(0, DELAY_MS_MAX)] = 0
    #: an alternative to `delay_ms`: the earliest time at which the job may start; 0 means no delay
    start_at_ms: Annotated[Millis, Between(0, START_AT_MS_MAX)] = 0
    #: if the project has an unfinished job with this key, `if_exists` decides what happens; "" means no key
    unique: Annotated[str, Length(0, UNIQUE_CHARS_MAX)] = ""
    arguments: Annotated[str, Length(0, TEXT_CHARS_MAX)] = ""  #: a preview of the arguments of a call or a workflow
    #: for a map, the names of the function's first positional parameters, used in the previews of its items
    parameters: Annotated[tuple[str, ...], Length(0, LABELS_MAX)] = ()
    headers: Annotated[dict[str, str], Length(0, HEADERS_MAX)] = {}  #: see the option of this name
    if_exists: IfExists = "join"  #: what happens if an unfinished job has the same `unique` key
    signal: StartSignal | None = None  #: a signal for the workflow that is started or joined
    #: time from when the job is due until it needs attention, unless it has ended; 0 means never
    warn_after_ms: Annotated[Millis, Between(0, TIMEOUT_MS_MAX)] = 0
    #: whether `if_exists` was set to "join", so that the job also joins a job with other arguments
    always_joins: Annotated[bool, Since(5)] = False

    __added_fields__ = ("warn_after_ms", "always_joins")  # see `digests._record_values`

    @property
    def is_workflow(self) -> bool:
        """Whether the job is a workflow, that is, its first task runs a `tiflow.workflow` function."""
        work = self.task.work
        return type(work) is Python and work.runs_as == "workflow"

    @property
    def is_map(self) -> bool:
        """Whether the result of the job is a list. A map returns a list even if it has a single item."""
        if self.is_call or self.is_workflow:
            return False
        task = self.task
        return task.count != 1 or bool(task.items) or task.has_pages

    @property
    def has_submitted_calls(self) -> bool:
        """Whether a client adds calls to the job while it runs, as `submit` and `map` do."""
        return self.open and not self.is_workflow


#: reason of a failure, as reported by the processes of a task
ErrorText: TypeAlias = Annotated[str, Meta(max_length=ERROR_CHARS_MAX)]


class KeptResult(Struct, frozen=True, gc=False, array_like=True):
    """The location of a result that is too large for the log. Executors write it and clients read it.

    New fields need a default and go at the end, where older releases ignore them.
    """

    size_bytes: Annotated[int, Meta(ge=0, le=AMOUNT_MAX)]
    sha256: Annotated[str, Meta(max_length=64)]
    url: Annotated[str, Meta(max_length=URL_CHARS_MAX)] = ""  #: URL in a shared store; "" if it is on the executor
    is_blob: bool = False  #: whether it is also a blob of the project, which is on two machines
    #: a preview of the value, or the traceback of the exception; if "", users see only the size
    text: Annotated[str, Meta(max_length=KEPT_TEXT_CHARS_MAX)] = ""

    @property
    def blob(self) -> Blob:
        return Blob(self.sha256, self.size_bytes)


#: the value in msgpack, or its location
Result: TypeAlias = Annotated[bytes, Meta(max_length=DURABLE_INLINE_BYTES_MAX)] | KeptResult
BatchResult: TypeAlias = Annotated[bytes, Meta(max_length=RESULT_INLINE_BYTES_MAX)] | KeptResult

#: decoder for `TaskEvent.results`. Raises ValueError
decode_results = msgpack.Decoder(tuple[Result, ...]).decode
#: decoder for `TaskEvent.exception`. Raises ValueError
decode_exception = msgpack.Decoder(Result).decode


_encode = msgpack.Encoder().encode


def encoded_bytes(spec: JobSpec | TaskSpec) -> int:
    """Return the size of a spec in the log and in snapshots."""
    return len(_encode(spec))
