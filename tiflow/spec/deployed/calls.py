"""Calls by name: jobs that call a function of an app, in whichever version is current. See decisions/apps.md.

What the caller sent never changes: the name, the arguments and the caller's own options. Everything else comes from
the version with which an attempt is granted, so code never runs with the options of another version.
"""

from collections.abc import Collection

from tiflow.spec.deployed.apps import AppFunction
from tiflow.spec.deployed.signatures import match_arguments
from tiflow.spec.model import TEXT_CHARS_MAX, ScheduledTime

OUTDATED = "outdated"  #: the reason that the leader gives when it takes back unstarted tasks of an older version


def scheduled_arguments(
    function: AppFunction, positional: int, keywords: Collection[str], time: ScheduledTime
) -> str:
    """Return a preview of the parameters that receive `tiflow.SCHEDULED` in a call with these other arguments."""
    given = {one.name for one in match_arguments(function.parameters, positional, keywords)}
    texts = []
    for parameter in function.parameters:
        if parameter.name in given or parameter.default.rpartition(".")[2] != "SCHEDULED":
            continue
        is_date = any(hint.kind == "date" for hint in (parameter.hint, *parameter.hint.parts))
        value = time.local.partition("T")[0] if is_date else time.local.replace("T", " ")
        texts.append(f"{parameter.name}={value}")
    return ", ".join(texts)[:TEXT_CHARS_MAX]
