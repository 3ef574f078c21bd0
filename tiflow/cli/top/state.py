"""All that the screen shows, and how answers of the cluster change it."""

from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from tiflow.views.attempts import JobErrors
from tiflow.views.overview import ClusterOverview
from tiflow.views.records import ExecutorInfo, JobInfo

View = Literal["jobs", "executors", "trouble"]
Verb = Literal["cancel", "pause", "resume", "drain", "undrain"]
VIEWS: tuple[View, ...] = ("jobs", "executors", "trouble")
RATE_S = 10.0  #: period over which the rate of a job is averaged
LOG_BYTES_MAX = 256 << 10


class Snapshot(Struct, frozen=True):
    """A view of the cluster. None means unknown."""

    overview: ClusterOverview | None = None
    jobs: tuple[JobInfo, ...] | None = None  #: the newest of each active state, of the failed ones, and of all
    executors: tuple[ExecutorInfo, ...] | None = None
    error: str = ""  #: why something is unknown


class Listing(Struct, frozen=True):
    """The settings of one view."""

    selected: str = ""  #: key of the row under the cursor, which stays on it when rows move
    index: int = 0  #: its position, for when the row is gone
    top: int = 0  #: first visible row
    sort: int = 0
    reverse: bool = False
    filter: str = ""


class Page(Struct, frozen=True):
    """Text that covers the list."""

    kind: Literal["help", "job", "executor", "log"]
    name: str = ""
    task: tuple[str, int] | None = None  #: group and index of a log; None until one is chosen
    top: int | None = 0  #: first visible line; None: follow the end
    left: int = 0  #: first visible column of a log
    job: JobInfo | None = None
    errors: JobErrors | None = None
    log: bytes = b""
    status: str = ""  #: what the log is doing, or why the page is empty or old


class Order(Struct, frozen=True):
    """A change of the cluster, as the user is asked to confirm it."""

    verb: Verb
    name: str
    uid: int  #: of a job, whose id can be used again
    question: str
    answer: str = "y"  #: what has to be typed


class State(Struct, frozen=True):
    context: str = ""  #: name of the cluster; "": none
    width: int = 80
    height: int = 24
    now_s: float = 0.0  #: by a monotonic clock
    data: Snapshot = Snapshot()
    data_s: float | None = None  #: when `data` was last complete
    #: earlier times, with the ended tasks of each active job by its uid
    progress: tuple[tuple[float, dict[int, int]], ...] = ()
    view: View = "jobs"
    listings: dict[View, Listing] = {}
    pages: tuple[Page, ...] = ()  #: the last one is shown
    asking: Order | None = None
    typed: str = ""  #: the answer so far
    filtering: bool = False
    confirmed: Order | None = None  #: the shell takes it from here
    message: str = ""
    failed: bool = False  #: whether the message is an error
    done: bool = False

    @property
    def listing(self) -> Listing:
        return self.listings.get(self.view, Listing())

    @property
    def page(self) -> Page | None:
        return self.pages[-1] if self.pages else None


def with_listing(state: State, **changes: object) -> State:
    return replace(state, listings=state.listings | {state.view: replace(state.listing, **changes)})


def with_page(state: State, **changes: object) -> State:
    return replace(state, pages=(*state.pages[:-1], replace(state.pages[-1], **changes)))


def with_message(state: State, message: str, failed: bool = False) -> State:
    return replace(state, message=message, failed=failed)


def with_snapshot(state: State, new: Snapshot) -> State:
    """In an outage, keep the old values of what is unknown, except those of the masters."""
    if new.error:
        overview = new.overview or (replace(old, masters=()) if (old := state.data.overview) else None)
        return replace(state, data=replace(state.data, overview=overview, error=new.error), progress=())
    progress = tuple(one for one in state.progress if state.now_s - one[0] <= RATE_S)
    if new.jobs is not None:
        progress += ((state.now_s, {job.uid: ended_tasks(job) for job in new.jobs if not job.ended}),)
    return replace(state, data=new, data_s=state.now_s, progress=progress)


def with_output(state: State, data: bytes) -> State:
    """Append to the log. If its start is dropped, the visible lines stay in their place."""
    page = state.pages[-1]
    log = page.log + data
    top = None if page.top is None else max(0, page.top - log[:-LOG_BYTES_MAX].count(b"\n"))
    return with_page(state, log=log[-LOG_BYTES_MAX:], top=top)


def ended_tasks(job: JobInfo) -> int:
    return job.succeeded + job.failed + job.canceled + job.skipped


def job_rate(state: State, job: JobInfo) -> float | None:
    """Return the tasks per second that an active job has ended lately; None if that is unknown."""
    for then_s, ended in state.progress:
        if job.uid in ended and not job.ended and (took_s := state.progress[-1][0] - then_s) >= 0.5:
            return max(0, ended_tasks(job) - ended[job.uid]) / took_s
    return None
