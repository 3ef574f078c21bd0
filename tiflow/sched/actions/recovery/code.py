"""Saves and restores what a job needs in order to run again: its templates, its release and its limits."""

from collections.abc import Iterable
from typing import Any, TypeAlias

from msgspec.structs import replace

from tiflow.sched.actions import limits
from tiflow.sched.actions.lookup import options_of, template_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import LimitRow, Release, Template
from tiflow.sched.state.state import State
from tiflow.spec.limits import LimitSpec

Rows: TypeAlias = dict[str, list[Any]]  #: by the name of the table


def code_of(state: State, job: Call) -> Rows:
    """Return the templates of a job and of its follow-ups.

    A job that is pinned to a version needs its whole release, because its steps may call any function of the app.
    """
    template, options = template_of(state, job), options_of(state, job)
    if template is None:
        return {}
    rows: Rows = {"templates": [template]}
    release = None
    if job.is_pinned:  # the release is missing while its project is being deleted
        release = state.releases.get((template.name.partition("/")[0], job.version))
    if release is not None:
        rows["releases"] = [release]
        rows["templates"] = [state.templates[function, job.version] for function in release.functions]
    follow_ups = [options.on_failure, options.on_success]
    for follow_up in follow_ups:  # the list grows, because a follow-up may have follow-ups
        if follow_up is None:
            continue
        found = state.templates.get((follow_up.function, ""))
        if found is not None and found not in rows["templates"]:
            rows["templates"].append(found)
            follow_ups += (found.options.on_failure, found.options.on_success)
    return rows


def restore_code(state: State, job: Call, templates: Iterable[Template], releases: Iterable[Release]) -> Call:
    """Store the templates and releases that a job needs and the state lacks. Return the job as it must be stored.

    The functions of an app return only together with their release, and never become current.
    """
    check_at_ms = state.clock.now_ms + state.bounds.unused_kept_ms
    versions = set()
    for release in releases:
        if (release.app, release.version) not in state.releases:
            state.releases.put(replace(release, check_at_ms=check_at_ms))
            versions.add(release.version)

    used_limits: list[LimitSpec] = []
    for template in templates:
        if template.version in versions:
            state.templates.put(replace(template, is_current=False))
        elif not template.version and template.name not in state.index.current:
            state.templates.put(replace(template, check_at_ms=check_at_ms))
        else:
            continue
        used_limits += template.options.limits
    if job.request.overrides is not None:
        used_limits += job.request.overrides.values.limits
    _restore_limits(state, job.request.project, used_limits, check_at_ms)

    if (job.request.function, job.version) not in state.templates:
        return replace(job, version="", is_pinned=False)
    return job


def _restore_limits(state: State, project: str, specs: Iterable[LimitSpec], check_at_ms: int) -> None:
    """Create the limits that no longer exist. Limits that do exist have newer values, and stay as they are."""
    for spec in sorted(specs, key=lambda spec: spec.is_reference):
        if spec.name in state.limits:
            continue
        if spec.is_reference:  # its values are unknown, so its calls wait until a user sets them and resumes it
            limit = LimitRow(spec.name, spec, is_paused=True, project=project, check_at_ms=check_at_ms)
            state.limits.put(replace(limit, is_pause_assumed=state.index.is_paused))
        else:
            limits.define(state, project, [spec])
