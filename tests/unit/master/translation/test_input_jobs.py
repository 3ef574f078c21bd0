"""Each lease of a map receives the results of the jobs that its items need."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.unit.master.views.support import Viewed, value
from tiflow.master.translation import payloads
from tiflow.master.translation.input_jobs import with_results
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.state.calls import Code, Outcome
from tiflow.spec.arguments import Arguments, encode_arguments
from tiflow.spec.model import InputJob

ITEMS = 100


def test_a_lease_looks_only_at_the_jobs_near_its_items(monkeypatch: pytest.MonkeyPatch):
    ranges = [(0, 0), (90, 91), (3, 70), *((start, start + 2) for start in range(ITEMS - 1))]
    jobs = tuple(InputJob(1_000 + number, *items) for number, items in enumerate(ranges))
    sources = [InputSource(job.uid, outcome=Outcome(Code.SUCCEEDED, values=(value(1),))) for job in jobs]
    cluster = Viewed()
    cluster.join()
    cluster.start(cluster.function(), *sources, items=ITEMS, arguments=encode_arguments(Arguments(input_jobs=jobs)))
    (lease,) = cluster.running()
    needed = [[job.uid for job in jobs if job.is_for(first, first + 2)] for first in range(0, ITEMS, 2)]

    is_for, looked_at = InputJob.is_for, []
    monkeypatch.setattr(InputJob, "is_for", lambda job, *items: looked_at.append(job) or is_for(job, *items))
    decode = Mock(wraps=payloads.decode_arguments)
    monkeypatch.setattr(payloads, "decode_arguments", decode)
    sent = []
    for first in range(0, ITEMS, 2):
        call = replace(lease, position=first, count=2)
        task, arguments = payloads.task_spec_of(cluster.state, call), payloads.arguments_of(cluster.state, call)
        task = with_results(cluster.state, call, task, arguments.input_jobs)
        sent.append([job.uid for job in task.work.input_jobs])

    assert sent == needed
    assert len(looked_at) <= 2 * sum(map(len, needed))
    assert decode.call_count <= 1
