"""The pages that cover the list: help, details and logs."""

from collections.abc import Iterator

from tiflow.base.terminal import size
from tiflow.cli.cells import safe, wrap
from tiflow.cli.output import span, when
from tiflow.cli.top.state import Page, State, ended_tasks, job_rate
from tiflow.cli.top.tables import STYLES, executor_state, pairs, progress, wait_style
from tiflow.cli.top.text import Line, Span, Style, plural, rate
from tiflow.views.records import ExecutorInfo, JobInfo

NAME_CELLS, VALUE_CHARS_MAX, ENTRIES_MAX = 14, 2_000, 100
KEYS = (
    ("1 2 3, Tab", "Show jobs, executors or trouble."),
    ("j k, arrows", "Move. Also PgDn, PgUp, Space, g (first) and G (last)."),
    ("Enter", "Show details: errors, and why tasks wait."),
    ("l", "Follow the output of a task: a failed one, else a running one."),
    ("n N", "Follow the next or the previous task. Left and Right scroll long lines."),
    ("/", "Filter by words of names, states, projects and labels. A whole id also finds an older job."),
    ("s S", "Sort by the next column; reverse the order."),
    ("c p r", "Cancel, pause or resume the job, after a question."),
    ("d u", "Drain or undrain the executor, after a question."),
    ("Esc", "Go back, or clear the filter."),
    ("q, Ctrl-C", "Quit."),
)
Field = tuple[str, str, Style]


def title(page: Page) -> str:
    if page.kind == "log":
        return f"output of job {page.name}" + (f", task {page.task[0]}/{page.task[1]}" if page.task else "")
    return "keys" if page.kind == "help" else f"{page.kind} {page.name}"


def length(state: State, page: Page) -> int:
    return len(_log_lines(page) if page.kind == "log" else _text(state, page))


def visible(state: State, page: Page, count: int) -> list[Line]:
    """Return the `count` lines to which the page is scrolled."""
    last = max(0, length(state, page) - count)
    top = last if page.top is None else min(page.top, last)
    if page.kind != "log":
        return _text(state, page)[top : top + count]
    return [[Span(_log_line(line, page.left, state.width))] for line in _log_lines(page)[top : top + count]]


def executor_named(state: State, name: str) -> ExecutorInfo | None:
    found = [one for one in state.data.executors or () if one.name == name]
    return max(found, key=lambda one: (one.state != "gone", one.incarnation), default=None)


def _log_lines(page: Page) -> list[bytes]:
    return page.log.removesuffix(b"\n").split(b"\n")


def _log_line(line: bytes, left: int, width: int) -> str:
    last = line.rstrip(b"\r").rpartition(b"\r")[2]  # progress bars overwrite their line
    return safe(last[: 4 * (left + width + 1)].decode(errors="backslashreplace").expandtabs())[left:]


def _text(state: State, page: Page) -> list[Line]:
    fields: Iterator[Field] = iter(())
    lines: list[Line] = []
    if page.kind == "help":
        fields = ((keys, text, "") for keys, text in KEYS)
    elif page.job is not None:
        lines, fields = [[_name("progress"), *progress(page.job)]], _job(state, page, page.job)
    elif page.kind == "executor" and (executor := executor_named(state, page.name)):
        fields = _executor(executor)
    for name, value, style in fields:
        parts = wrap(value[:VALUE_CHARS_MAX], max(10, state.width - NAME_CELLS)) if value else ()
        lines += [[_name("" if index else name), Span(part, style)] for index, part in enumerate(parts)]
    return lines


def _name(name: str) -> Span:
    return Span(f" {name}".ljust(NAME_CELLS), "accent")


def _job(state: State, page: Page, job: JobInfo) -> Iterator[Field]:
    yield "state", job.state, STYLES.get(job.state, "")
    if (per_s := job_rate(state, job)) and not (job.long_running or job.durable):
        yield "rate", f"{rate(per_s)} tasks/s, about {span((job.total - ended_tasks(job)) / per_s)} left", ""
    yield "type", f"{job.type}, in project {job.project}", ""
    yield "labels", pairs(job.labels), ""
    times = (("submitted", job.submitted_at_ms), ("started", job.started_at_ms), ("ended", job.ended_at_ms))
    yield "times", ", ".join(f"{name} {when(at_ms)}" for name, at_ms in times if at_ms), ""
    yield "error", job.error, "bad"
    for reason in job.waiting[:ENTRIES_MAX]:
        yield "skipped" if job.ended else "waiting", reason.removeprefix("waits "), wait_style(job)
    for error in page.errors.errors[:ENTRIES_MAX] if page.errors else ():
        places = ", ".join(f"{count:,} on {name}" for name, count in list(error.executors.items())[:5])
        yield f"{error.count:,} failed", error.message, "bad"
        yield "", f"{places}; first: {error.group}/{error.index}", "dim"
        yield "", error.example.strip() if error.example.strip() != error.message else "", "dim"
    for member in job.members[:ENTRIES_MAX]:
        place = f" on {member.executor}" if member.executor else ""
        yield "member", f"{member.name}: {member.state}{place}", ""
        yield "", member.error, "bad"
    for group in () if job.members else job.groups[:ENTRIES_MAX]:
        names = ("succeeded", "failed", "canceled", "skipped", "running", "waiting")
        counts = [f"{getattr(group, name):,} {name}" for name in names if getattr(group, name)]
        yield "group", f"{group.name}: {', '.join([plural(group.total, 'task'), *counts])}", ""
    if max(len(job.members), len(job.groups)) > ENTRIES_MAX:
        yield "", f"`tiflow job get {job.id}` shows more", "dim"


def _executor(one: ExecutorInfo) -> Iterator[Field]:
    yield "state", executor_state(one), STYLES.get(executor_state(one), "")
    yield "trouble", one.trouble, "bad"
    yield "last failure", one.failure, "bad"
    yield "tasks", f"{one.running:,} placed, {plural(one.slots, 'slot')}", ""
    yield "failed", f"{plural(one.failed_last_hour, 'attempt')} in an hour" if one.failed_last_hour else "", "bad"
    for name, amount in one.capacity.items():
        yield (
            "resource",
            f"{name}: {_amount(name, one.requested.get(name, 0))} of {_amount(name, amount)} requested",
            "",
        )
    yield "labels", pairs(one.labels), ""
    yield "address", one.address, ""
    yield "version", one.version, ""
    yield "registered", when(one.registered_at_ms), ""
    yield "gone", when(one.gone_at_ms) if one.gone_at_ms else "", ""


def _amount(resource: str, amount: int) -> str:
    return size(amount) if resource == "memory" else f"{amount / 1_000:g}" if resource == "cpu" else f"{amount:,}"
