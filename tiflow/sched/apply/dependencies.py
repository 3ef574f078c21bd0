"""Dependencies between the groups of a job (`after`).

A group is held until all groups in its `after` have ended. It is then released if every dependency with `on =
"success"` has succeeded, and at least one of its dependencies with `on = "failure"`, if it has any, has failed.
Otherwise it is skipped, which also ends it. So once a group has ended, all of its dependencies have ended, too.

Groups that are added to an open job have no dependencies. A released group is not held again when one of its
dependencies reruns to recompute a lost result.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from tiflow.sched.state.model import Group, Job, group_spec
from tiflow.spec.model import After


def decide(job: Job, groups: Iterable[Group]) -> list[Group]:
    """Return new versions of the held groups that can be released or skipped now.

    Args:
        job: A job that is not closed.
        groups: All of its groups.
    """
    by_name = {group.name: group for group in groups}
    decided: list[Group] = []
    while True:
        ready = [
            group
            for group in by_name.values()
            if group.held and not _not_ended(group_spec(job, group).after, by_name)
        ]
        if not ready:
            return decided
        for group in ready:
            # never skip a group that has already started; a retry of its job may have held it again
            skipped = not group.cursor and bool(_why_skipped(job, group, by_name))
            by_name[group.name] = replace(group, held=False, was_skipped=skipped)
            decided.append(by_name[group.name])


def why_not(job: Job, group: Group, groups: Iterable[Group]) -> str:
    """Return what a held group waits for, or why a group was skipped, in a few words. Empty for other groups."""
    by_name = {one.name: one for one in groups}
    afters = group_spec(job, group).after
    if group.held and not group.closed:
        return "after " + ", ".join(_text(after) for after in _not_ended(afters, by_name))
    if group.was_skipped:
        return f"skipped, because {_why_skipped(job, group, by_name)}"
    return ""


def _not_ended(afters: Iterable[After], groups: Mapping[str, Group]) -> list[After]:
    return [after for after in afters if not groups[after.group].ended]


def _why_skipped(job: Job, group: Group, groups: Mapping[str, Group]) -> str:
    """Return why a group must be skipped now that its dependencies have ended, or "" if it may run."""
    names = [name for name in _before(job, group, "success") if not _succeeded(groups[name])]
    if names:
        return f"not all tasks of {', '.join(names)} succeeded"
    names = _before(job, group, "failure")
    if names and not _any_failed(job, names, groups):
        return f"no task of {', '.join(names)} failed"
    return ""


def _before(job: Job, group: Group, on: str) -> list[str]:
    return [after.group for after in group_spec(job, group).after if after.on == on]


def _any_failed(job: Job, names: Iterable[str], groups: Mapping[str, Group]) -> bool:
    """Whether one of these groups has failed, or was skipped because an earlier one has failed."""
    found = list(names)
    for name in found:  # the list grows during the loop
        if groups[name].was_skipped:
            found += [one for one in _before(job, groups[name], "success") if one not in found]
        elif not _succeeded(groups[name]):
            return True
    return False


def _succeeded(group: Group) -> bool:
    return group.succeeded == group.count and not group.was_skipped


def _text(after: After) -> str:
    return after.group if after.on == "success" else f"{after.group} ({after.on})"


def recomputed_input(job: Job, group: Group, groups: Mapping[tuple[int, str], Group]) -> str:
    """Return the name of a dependency that is recomputing lost inputs of this group, or "" if there is none.
    Meanwhile, no task of this group is placed, because it would only waste a slot."""
    files = group_spec(job, group).files
    names = (source.group for source in files.outputs_of) if files else ()
    return next((name for name in names if not groups[job.uid, name].ended), "")
