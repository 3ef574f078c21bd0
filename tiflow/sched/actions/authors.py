"""Tracks who has written the code of a call. See `security.principal.may_do_more` for the form of an author.

Loading a pickle runs code, so whoever passes one to a call becomes one of its authors. The least of them counts.
"""

from msgspec.structs import replace

from tiflow.sched.actions.lookup import template_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Executor
from tiflow.sched.state.state import State
from tiflow.security.principal import SUBMITTER, USER, Principal, lesser_author


def author_for(state: State, principal: Principal) -> str:
    """Return the author of the code that a principal sends. Until an upgrade is finalized, none is recorded."""
    return principal.author if state.is_upgraded else ""


def author_of(state: State, call: Call) -> str:
    """Return the author of a call, including the code of its running or next attempt."""
    author, template = call.recorded_author, template_of(state, call)
    if template is not None:
        return author if author == template.author else lesser_author(author, template.author)
    app = state.apps.get(call.request.function.partition("/")[0])
    if app is not None:  # a deploy has removed the function, but an earlier version supplies its `on_failure`
        for version in app.versions:
            author = lesser_author(author, state.releases[app.name, version].author)
    return author


def author_of_values(state: State, call: Call) -> str:
    """Return the author of the values that a call has returned or will return."""
    if call.outcome is not None and call.started_at_ms:  # a later deploy changes nothing
        return call.recorded_author
    return author_of(state, call)


def author_on(state: State, executor: Executor) -> str:
    """Return the author that root on a bound executor amounts to, because it can forge results and use task tokens.

    Return "" for an executor that is trusted with everything, or that has joined a trial cluster from a master's
    machine. There it may run only administrators' code, so a job with a lowered author could not continue."""
    window = state.access.open_join
    if not executor.binding:
        return ""
    strangers = window.executors if window and not executor.joined_with else ()
    if any(one.name == executor.name and one.is_beside_master for one in strangers):
        return ""
    return Principal(USER, executor.name, SUBMITTER, executor.binding).rights


def lower(state: State, uid: int, author: str, *, is_of_version: bool = False) -> None:
    """Record that a call receives code of this author. So do its owners, which receive its outcome.

    A call without an author keeps running on any executor, until it moves to a version that has an author."""
    while author and (call := state.calls.get(uid)) is not None:
        old = call.recorded_author
        if (old or is_of_version) and (new := lesser_author(old, author)) != old:
            state.calls.put(replace(call, author=new))
        uid = call.owner
