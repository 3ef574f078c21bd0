"""The actions that end or remove something. Only they may use the reserve of a disk that is nearly full."""

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from tiflow.sched.actions import (
    app_versions,
    archive,
    cancel_and_pause,
    executors,
    maps,
    submissions,
)
from tiflow.sched.actions.admin import cluster, destinations, logins, open_join_window, projects, secrets, tokens
from tiflow.sched.actions.recovery import long_leases, outages
from tiflow.sched.actions.schedules import backfills, definitions

Function = TypeVar("Function", bound=Callable[..., Any])

_ACTIONS_OF_SCHEDULER = frozenset[Callable[..., Any]](
    {
        archive.delete_job,
        archive.remove_archived,
        backfills.stop,
        cluster.count_down_hold,
        cluster.extend_hold,  # to move the cluster to larger disks
        cluster.record_backup,
        definitions.delete_schedule,
        destinations.record_told,  # the next leader must announce that the disk has room again
        executors.drain,
        executors.expire,
        cancel_and_pause.cancel,
        cancel_and_pause.withdraw,
        open_join_window.close_joining,
        logins.add_login,  # someone must be able to log in and free the disk
        logins.add_token_login,
        logins.end_login,
        long_leases.end_expired,
        maps.cancel_items,
        outages.begin_term,  # timers end work too, and need the right time
        outages.record_clocks,
        projects.delete_project,
        projects.purge_project,
        secrets.delete_secret,
        submissions.cancel,
        submissions.close,
        submissions.expire_client,
        submissions.expire_job,
        submissions.release,
        app_versions.delete_app,
        tokens.end_certificates_of,
        tokens.revoke_certificates,
        tokens.revoke_join_token,
        tokens.revoke_token,
    }
)


def ends_work(action: Function) -> Function:
    """Mark an action of the master as one that is accepted although the disk is nearly full."""
    action.ends_work = True  # type: ignore[attr-defined]
    return action


def is_ending(action: Callable[..., Any]) -> bool:
    while isinstance(action, partial):
        action = action.func
    return action in _ACTIONS_OF_SCHEDULER or hasattr(action, "ends_work")
