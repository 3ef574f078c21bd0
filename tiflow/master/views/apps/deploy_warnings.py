"""Finds the waiting calls, schedules and workflows whose arguments a new version of an app does not accept, and the
functions that older workflows could no longer start. It also announces ended backfills and changed directories.

A deploy is refused if it would certainly fail waiting calls. A rollback only warns, because it ends an emergency.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition
from tiflow.master.admission.apps import AdmittedVersion
from tiflow.master.executors.session import Session
from tiflow.master.translation import payloads
from tiflow.master.views.job_index import JobIndex, Shape, shape_of
from tiflow.master.views.schedules import backfill_warnings
from tiflow.sched.plan import fit
from tiflow.sched.state.cluster import Release, Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.state import State
from tiflow.spec.deployed.apps import AppVersion, class_changes
from tiflow.spec.deployed.signatures import accepts_calls_of, signature_text
from tiflow.spec.names import bare
from tiflow.views.apps import OLDER_RUNS

WARNINGS_MAX = 20  #: of each kind
_NAMED_MAX = 3  #: schedules per warning, and problems per error


async def check_waiting_calls(
    state: State, job_index: JobIndex, new: AdmittedVersion, old: AppVersion | None
) -> None:
    """Raise FailedPrecondition if a new version cannot run waiting calls that the current version can run."""
    await job_index.catch_up()
    check = _Check(state, new, old)
    broken = Counter[str]()
    for shape, calls in job_index.waiting_calls(new.release.app).items():
        problems = check.problems(shape)  # an object of a changed class could even load with wrong values
        if problems and check.fits_current_version(shape):
            broken[problems[0]] += calls
    if broken:
        reasons = "; ".join(mismatch for mismatch, _ in broken.most_common(_NAMED_MAX))
        raise FailedPrecondition(
            f"this version would fail {broken.total():,} of the app's waiting calls: {reasons}. Keep functions "
            "and fields, and give new parameters a default, until these calls have run, or cancel them (see `tiflow "
            "job list --function APP/FUNCTION`). To let them fail, deploy with --force (in Python, force=True)"
        )


async def deploy_warnings(
    state: State, job_index: JobIndex, new: AdmittedVersion, old: AppVersion | None
) -> tuple[str, ...]:
    """Return warnings about the calls, schedules and workflows that replacing `old` with `new` may break."""
    await job_index.catch_up()
    app = new.release.app
    workflows = await job_index.workflows_of_other_versions(app, new.version.id)
    check = _Check(state, new, old)
    reported = {shape.function for shape in workflows if check.mismatch(shape)}
    of_starts = await _of_starts(state, new, job_index.started_workflows(app), reported)
    return (
        *_of_calls(check, job_index.waiting_calls(app)),
        *_of_schedules(check, state, app),
        *_of_backfills(state, new),
        *_of_workflows(check, workflows),
        *of_starts,
        *_of_directories(new.version, old),
    )


def load_warnings(sessions: Iterable[Session], app: str, version: str) -> tuple[str, ...]:
    """Return a warning for each executor that cannot load this version of an app."""
    return tuple(
        f"executor {session.name} cannot load this version: {session.load_failures[app, version]}"
        for session in sessions
        if (app, version) in session.load_failures
    )[:WARNINGS_MAX]


def load_refusal(state: State, sessions: Mapping[str, Session], release: Release) -> str:
    """Return an executor's error if none of the executors that an app may use can load this version; otherwise ""."""
    selectors = payloads.code_of(release).code.selectors
    suitable = (
        sessions.get(uid)  # after an election, the executors connect one by one
        for uid, executor in state.executors.items()
        if executor.is_alive and fit.unsuitable(executor, release.project, CallOptions(selectors=selectors)) is None
    )
    errors = [
        session.load_failures.get((release.app, release.version), "") if session else "" for session in suitable
    ]
    return errors[0] if errors and all(errors) else ""


class _Check:
    """Checks whether a new version of an app accepts the arguments of existing calls."""

    def __init__(self, state: State, new: AdmittedVersion, old: AppVersion | None) -> None:
        self._current = state.index.current
        self._templates = {template.name: template for template in new.functions}
        self._old, self._new = old, new.version

    def mismatch(self, shape: Shape) -> str:
        """Return why the new version cannot run such a call; "" if it can."""
        name = bare(shape.function)
        old, new = self._current.get(shape.function), self._templates.get(shape.function)
        if new is None:
            return f"{name}: the app {name.partition('/')[0]} has no such function"
        if old is not None and old.is_workflow != new.is_workflow:
            return f"{name}: was changed from a task to a workflow, or the reverse"
        return _mismatch_of(new, shape)

    def fits_current_version(self, shape: Shape) -> bool:
        current = self._current.get(shape.function)
        if self._old is not None and any(class_changes(shape.classes, None, self._old)):
            return False
        return current is not None and not _mismatch_of(current, shape)

    def changed_classes(self, shape: Shape) -> list[str]:
        return [f"{bare(shape.function)}: {change}" for change in class_changes(shape.classes, self._old, self._new)]

    def problems(self, shape: Shape) -> list[str]:
        mismatch = self.mismatch(shape)
        if mismatch:
            return [mismatch]
        return self.changed_classes(shape)


def _mismatch_of(template: Template, shape: Shape) -> str:
    return "" if shape.is_follow_up else payloads.mismatch_of(template, shape.positional, shape.keywords)


def _incompatible_change(old: Template, new: Template | None) -> str:
    name = bare(old.name)
    if new is None:
        return f"{name}: was removed"
    if old.is_workflow != new.is_workflow:
        return f"{name}: was changed from a task to a workflow, or the reverse"
    before, after = payloads.function_of(old).parameters, payloads.function_of(new).parameters
    if before == after or accepts_calls_of(after, before):
        return ""
    return f"{name}: its parameters change from {signature_text(before)[:300]} to {signature_text(after)[:300]}"


def _startable(state: State, release: Release) -> Iterator[Template]:
    """Yield the functions that the code of a version may start."""
    listed = payloads.code_of(release).code.app.startable
    names = set(release.functions)
    if listed is not None:
        names &= {f"{release.app}/{name}" for name in listed}
    for name in sorted(names):
        template = state.templates.get((name, release.version))  # its last workflow may have ended meanwhile
        if template is not None and not payloads.function_of(template).target.startswith("tiflow."):
            yield template


async def _of_starts(state: State, new: AdmittedVersion, started: Counter[str], reported: set[str]) -> list[str]:
    """Warn of incompatible changes to functions that older workflows may start, unless already `reported`."""
    templates = {template.name: template for template in new.functions}
    releases = [state.releases[new.release.app, version] for version in started if version != new.version.id]
    changes = Counter[str]()
    async for old in in_slices(chain.from_iterable(_startable(state, release) for release in releases)):
        change = _incompatible_change(old, templates.get(old.name))
        if change and old.name not in reported:
            changes[change] += started[old.version]
    return [
        f"{change}; {runs:,} of the {OLDER_RUNS} keep older code that may `start` this function, and such a "
        "job would fail in this version. Keep the function and give new parameters a default, or move the workflows "
        "with `tiflow job upgrade`"
        for change, runs in changes.most_common(WARNINGS_MAX)
    ]


def _of_directories(new: AppVersion, old: AppVersion | None) -> Iterator[str]:
    if old is not None and new.code.app.shared_as and not old.code.app.shared_as:
        yield (
            "from this version on, the workers of the app on an executor share their current directory and their "
            "temporary directory, and files there are no longer removed after each call. Two calls that write the "
            "same file name now collide, so use `tempfile` for scratch files, and delete them. To keep private "
            "directories, set fork = false in [tool.tiflow]"
        )


def _of_calls(check: _Check, waiting: Counter[Shape]) -> Iterator[str]:
    mismatches, classes = Counter[str](), Counter[str]()
    for shape, calls in waiting.items():
        mismatch = check.mismatch(shape)
        if mismatch:
            mismatches[mismatch] += calls
        for change in check.changed_classes(shape):
            classes[change] += calls
    for mismatch, calls in mismatches.most_common(WARNINGS_MAX):
        yield (
            f"{mismatch}; {calls:,} of its waiting calls will fail in this version. Deploy a version that keeps the "
            "function and gives new parameters a default, and use `tiflow job retry` for calls that have failed by "
            "then"
        )
    for change, calls in classes.most_common(WARNINGS_MAX):
        yield (
            f"{change}; {calls:,} of its waiting calls carry the old class, and may fail in this version. Keep the "
            "class able to load old objects until these calls have run, for example by giving new fields a default"
        )


def _of_schedules(check: _Check, state: State, app: str) -> Iterator[str]:
    by_shape = defaultdict(list)
    for schedule in state.schedules.values():
        # The deploy itself replaces the schedules that the app declares.
        if not schedule.app and schedule.request.function.startswith(f"{app}/"):
            by_shape[shape_of(schedule.request)].append(bare(schedule.name))
    by_problem: dict[str, list[str]] = defaultdict(list)
    for shape, names in by_shape.items():
        for problem in check.problems(shape):
            by_problem[problem] += names
    for problem, names in sorted(by_problem.items())[:WARNINGS_MAX]:
        listed = ", ".join(sorted(names)[:_NAMED_MAX])
        if len(names) > _NAMED_MAX:
            listed += f" and {len(names) - _NAMED_MAX:,} more"
        yield (
            f"{problem}; every run of these schedules may fail in this version: {listed}. Deploy a version that "
            "accepts their arguments, or replace or delete the schedules"
        )


def _of_backfills(state: State, new: AdmittedVersion) -> Iterator[str]:
    timings = {template.name: template.timing for template in new.functions}
    for function, name in state.index.scheduled.items():
        if function.startswith(f"{new.release.app}/"):
            yield from backfill_warnings(state, name, timings.get(function))


def _of_workflows(check: _Check, started: Counter[Shape]) -> Iterator[str]:
    """Warn of workflows that may be unable to move to the new version, judging by their present arguments."""
    problems = Counter[str]()
    for shape, runs in started.items():
        for problem in check.problems(shape):
            problems[problem] += runs
    for problem, runs in problems.most_common(WARNINGS_MAX):
        yield (
            f"{problem}; {runs:,} of its {OLDER_RUNS} continue on an older version, and may be unable to "
            "move to this one with `continue_as_new` or `tiflow job upgrade`. If they must move, deploy a version "
            "that accepts their arguments"
        )
