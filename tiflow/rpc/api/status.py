"""Requests for the status and the events of the cluster, which any master answers.

`WatchEvents` is handled in `tiflow.master.events.event_log`.
"""

from tiflow.rpc.api.request import Count, Request, Text
from tiflow.security.principal import VIEWER
from tiflow.security.rights import Right
from tiflow.views.events import EventBatch
from tiflow.views.overview import ClusterOverview


class GetStatus(Request[ClusterOverview], frozen=True):
    """Return the masters and the leader's overview. Without a leader, return the answering master's overview."""

    right = Right(VIEWER, is_filtered=True)
    reads = True
    anywhere = True
    project: Text = ""  #: see `GetOverview`


class WatchEvents(Request[EventBatch], frozen=True):
    """Stream the events of the cluster. A batch is also sent at the start, and whenever the leader changes."""

    right = Right(VIEWER, is_filtered=True)
    reads = True
    streams = True
    anywhere = True
    after: Count | None = None  #: a revision; None: begin with the last `tail` events
    tail: Count = 0
    job: Text = ""  #: only the events of the job with this id; "": all
