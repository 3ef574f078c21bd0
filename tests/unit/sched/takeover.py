"""Rebuilds a lost cluster from the records of its jobs."""

from functools import partial

from tests.unit.sched.support import Cluster
from tiflow.sched.actions.recovery import rebuild
from tiflow.sched.machine import rows_of_job


def take_over(lost: Cluster, *, resumes: bool = True) -> Cluster:
    cluster = Cluster()
    cluster.now_ms = lost.now_ms
    unfinished = [uid for uid in sorted(lost.state.index.jobs.values()) if lost[uid].outcome is None]
    for _ in range(2):  # the first leader fails just before the end
        cluster.run(rebuild.begin, "lost", lost.state.cluster_row.origin, lost.state.next_uid)
        cluster.run(rebuild.restore_receipts, lost.state.receipts.values())
        cluster.commit(*(partial(rebuild.restore_job, rows=rows_of_job(lost.state, uid)) for uid in unfinished))
    cluster.run(rebuild.finish)
    cluster.join(slots=8)
    if resumes:
        cluster.run(rebuild.resume, with_limits=True)
    return cluster
