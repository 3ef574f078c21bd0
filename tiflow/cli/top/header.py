"""The top of the screen: whether the cluster is healthy, and whether work is going through."""

from tiflow.cli.cells import wrap
from tiflow.cli.top.state import State
from tiflow.cli.top.tables import STYLES, age, problems
from tiflow.cli.top.text import Line, Span, bar, filled, plain, plural, rate, sparkline, spread
from tiflow.views.health import diagnose, leader_of
from tiflow.views.overview import Overview

STALE_S = 7.0  #: more than the longest pause between two requests
PROBLEM_LINES, BANNER_LINES = 3, 3


def outage(state: State) -> str:
    """Return why the view is old or the cluster cannot schedule; "" if all is well."""
    data, age_s = state.data, state.now_s - (state.data_s or 0.0)
    diagnosis = diagnose(data.overview.masters) if data.overview and data.overview.masters else ""
    if not data.error and age_s < STALE_S:
        return diagnosis
    why = diagnosis or data.error or "waiting for the masters"
    return why if state.data_s is None else f"This view is {age(state, 1, 1 + round(age_s * 1_000))} old: {why}"


def header(state: State) -> list[Line]:
    """Return the lines, the most important first."""
    lines, overview = [_title(state)], state.data.overview
    if banner := outage(state):
        parts = list(wrap(banner[:2_000], state.width - 2))[:BANNER_LINES]
        lines += [filled([Span(f" {part}")], state.width, "alarm") for part in parts]
    if overview is not None:
        lines += _work(state, overview)
    return lines


def trouble(state: State) -> list[Line]:
    """Return the first problems. There are always as many lines, so that the rows below do not jump."""
    found = problems(state) or ()
    lines = [
        [Span(f" ▲ {one.kind} {one.name} {one.state}", STYLES.get(one.state, "")), Span(f"  {one.reason}")]
        for one in found[:PROBLEM_LINES]
    ]
    if len(found) > PROBLEM_LINES:
        lines[-1] = [Span(f"   and {len(found) - PROBLEM_LINES + 1} more; see view 3", "dim")]
    if not found and state.data.overview and not outage(state):
        lines = [[Span(f" {state.data.overview.warning or 'No job or executor needs attention.'}", "dim")]]
    return lines + [[]] * (PROBLEM_LINES - len(lines))


def _title(state: State) -> Line:
    overview = state.data.overview
    masters = overview.masters if overview else ()
    down = [one.name or one.address for one in masters if not one.reachable]
    if outage(state):
        health = Span("● not available", "bad")
    elif not masters:
        health = Span("connecting…", "dim")
    elif down or (overview and overview.metadata.state == "unavailable"):
        health = Span("● degraded", "warn")
    else:
        health = Span("● healthy", "good")
    line = [Span(f" tiflow {state.context or 'top'}  ", "bold"), health]
    if masters:
        leader = found.name if (found := leader_of(masters)) else "none"
        line += [*_stat("leader", leader), *_stat("masters", f"{len(masters) - len(down)} of {len(masters)}")]
        line += [Span(f" ({', '.join(down)} down)", "bad")] if down else []
    if overview and overview.metadata.state == "unavailable":
        line += [Span("   metadata database down", "bad")]
    return line


def _stat(name: str, value: str) -> Line:
    return [Span(f"   {name} ", "dim"), Span(value, "bold")]


def _counts(counts: dict[str, int], names: tuple[str, ...]) -> Line:
    """The first name is also shown with a count of 0."""
    shown = [name for name in names if counts.get(name) or name == names[0]]
    return [Span(f"{counts.get(name, 0):,} {name.lower()}  ", STYLES.get(name, "")) for name in shown]


def _work(state: State, overview: Overview) -> list[Line]:
    throughput, slots, cells = overview.throughput, overview.slots, max(8, min(30, state.width // 5))
    ended = [
        None if good is None or bad is None else good + bad
        for good, bad in zip(throughput.succeeded, throughput.failed, strict=True)
    ]
    per_s = None
    if len(ended) > 1 and None not in ended[-2:] and not outage(state):  # the last period is still going on
        per_s = (
            1_000 * sum(filter(None, ended[-2:])) / (throughput.period_ms + overview.now_ms % throughput.period_ms)
        )
    used, total = slots.get("used", 0), sum(slots.values())
    failed = sum(filter(None, throughput.failed))
    minutes = max(1, sum(one is not None for one in ended) * throughput.period_ms // 60_000)
    gauges = [
        [Span(" slots   ", "dim"), *bar([(used, "accent")], total, cells), Span(f" {used:,} of {total:,}", "bold")],
        [
            Span(" tasks/s ", "dim"),
            Span(sparkline(ended[-cells - 1 : -1]), "accent"),
            Span(f" {rate(per_s)}", "bold"),
        ],
        [Span(" waiting ", "dim"), Span(plural(overview.tasks_waiting, "task"), "bold")],
    ]
    counts = [
        [Span("executors ", "dim"), *_counts(overview.executors, ("alive", "draining", "drained", "gone"))],
        [Span("jobs      ", "dim"), *_counts(overview.jobs, ("running", "waiting", "paused", "failed", "succeeded"))],
        [
            Span("failed    ", "dim"),
            Span(f"{plural(failed, 'attempt')} in {minutes} min", "bad" if failed else ""),
        ],
    ]
    column = cells + 14 + 2 * len(f"{total:,}") + 3
    lines = [[*spread(left, [], column), *right] for left, right in zip(gauges, counts, strict=True)]
    for line in lines:
        while len(plain(line).rstrip()) > state.width and len(line) > 2:  # half of a number would mislead
            line.pop()
    return [[*line[:-1], Span(line[-1].text.rstrip(), line[-1].style)] for line in lines]
