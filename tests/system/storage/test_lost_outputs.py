"""Output files that an executor has lost."""

import re
import shutil

from tests.support.cluster import eventually
from tiflow.spec.job_file import parse_job


def test_a_task_does_not_start_if_outputs_are_lost_too_often(new_cluster):
    patch = "from tiflow.master.api import outputs; outputs.SUCCESSES_MAX = 1"
    cluster = new_cluster(masters=1, executors=2, patches={"m1": patch})
    groups = [{"name": "a", "argv": ["touch", "file"], "count": 2, "outputs": ["*"]}]
    groups += [{"name": "wait", "argv": ["true"], "after": ["a"], "selectors": ["late"]}]
    groups += [{"name": "b", "argv": ["true"], "after": ["a", "wait"], "inputs": [{"group": "a"}]}]
    job = cluster.client().start(parse_job({"group": groups}, "job", None))
    eventually(lambda: job.info().succeeded == 2)

    (lost,) = cluster.directory.glob(f"**/files/{job.uid}/a/1.1")
    shutil.rmtree(lost)
    cluster.add_executor("late", labels={"late": "yes"})

    (ended,) = (one for one in job.results(details=True) if one.group == "b")
    assert re.search(r"output files of group a are incomplete: executor e. has lost the files of task 1", ended.error)
