"""Jobs that another Python has started. That Python is imitated here; tests/system/pythons uses real interpreters."""

from functools import partial
from pathlib import Path

import pytest

from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tiflow.client.starting import by_name
from tiflow.errors import AlreadyExists, FailedPrecondition, TaskFailed
from tiflow.python.pickling.exact_digests import exact_digest

APP = """
import http, sys
from tiflow.python.pickling import digests, reducers
from tiflow.replay import replay

@tiflow.task
def echo(value): return value

@tiflow.task
def closure(): return lambda: 1

@tiflow.workflow
def keeps_code():
    future = closure.submit()
    tiflow.signal("go").result()
    return future.result()()

@tiflow.workflow
def keeps_data():
    echo(http.HTTPStatus(422))
    return tiflow.signal("go").result()

@tiflow.workflow
def catches():
    try:
        closure()
    except Exception:
        return "the step has failed"
"""
OTHER_PYTHON = """
reducers.PYTHON, reducers.CODE_MARK = "3.9", "<cpython 3.9>"
minor = 13 if sys.version_info < (3, 13) else 12
replay.Digest.reliable = classmethod(
    lambda cls, value: digests.DigestOfPython(minor, value, (), "") if cls is digests.Digest else cls(value)
)
"""
WRITES_OTHER_CODE = """
from tiflow.python.pickling import pickler
dump = pickler.dump_result
pickler.dump_result = lambda value: dump(value).replace(reducers.CODE_MARK.encode(), b"<cpython 3.10>")
"""


def test_a_start_finds_the_job_that_0_3_has_started_under_python_3_14(cluster: Cluster, tmp_path: Path):
    cluster.client().apps.deploy(write_app(tmp_path, APP, app="ids"))
    echo = cluster.client().function("ids/echo")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(by_name, "exact_digest", partial(exact_digest, minor=14))
        echo.options(id="one").start(21)
        echo.options(id="map").start_map([21])

    assert not echo.options(id="one").start(21).is_new
    assert not echo.options(id="map").start_map([21]).is_new
    with pytest.raises(AlreadyExists, match="different arguments"):
        echo.options(id="one").start(22)


def test_a_workflow_moves_to_another_python_unless_a_step_has_returned_code(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path, APP + OTHER_PYTHON))
    code, data = (client.function(f"shop/keeps_{what}").start() for what in ("code", "data"))
    eventually(
        lambda: all(any(step.ended_at_ms for step in job.info(details=True).steps.steps) for job in (code, data))
    )
    eventually(lambda: not code.info().running + data.info().running)
    client.apps.deploy(write_app(tmp_path, APP))

    data.upgrade()
    with pytest.raises(FailedPrecondition, match=r"step 1 \(closure\).*use Python 3\.9"):
        code.upgrade()

    for job in code, data:
        job.signal("go", 1)
        assert job.result(60) == 1


def test_a_workflow_cannot_take_foreign_code_for_a_failed_step(cluster: Cluster, tmp_path: Path):
    source = APP.replace("    closure()", "    closure.submit().result()") + WRITES_OTHER_CODE
    cluster.client().apps.deploy(write_app(tmp_path, source, app="catching"))

    with pytest.raises(TaskFailed, match=r"use Python 3\.10"):
        cluster.client().function("catching/catches").start().result(60)
