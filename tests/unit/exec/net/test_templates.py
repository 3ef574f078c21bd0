"""A template is sent to a session once, and its preparation is reused for as long as its files are in place."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from tests.unit.exec.conftest import alive, context_in
from tests.unit.exec.fake_leader import eventually, python
from tests.unit.exec.net.support import shorten
from tiflow.errors import InvalidArgument
from tiflow.exec.net.templates import ReceivedTemplates
from tiflow.exec.prepare import decode
from tiflow.exec.prepare.pipeline import Preparer
from tiflow.master.executors import templates
from tiflow.master.executors.templates import SentTemplates
from tiflow.spec.model import Attachment, Blob

DATA = (Attachment(Blob("a" * 64, 1)),)


def test_both_ends_agree_while_the_list_overflows(monkeypatch):
    monkeypatch.setattr(templates, "TEMPLATES_MAX", 3)
    sent, received = SentTemplates(), ReceivedTemplates()
    with_template = ""
    for name in "aabacadabb":
        message = python(1, f"tasks:{name}", project="shop")
        shorten(sent, message)
        if message.spec:
            with_template += name
        template = received.find(message)
        assert (template.spec.work.function, template.project) == (f"tasks:{name}", "shop")

    assert with_template == "abcdab"


def test_projects_never_share_a_template():
    sent, received = SentTemplates(), ReceivedTemplates()
    for project in ("shop", "bank", "shop", "bank"):
        message = python(1, "tasks:same", project=project)
        shorten(sent, message)
        assert decode.assignment(message, (), received.find(message)).project == project


def test_each_assignment_of_an_unusable_template_is_refused():
    received = ReceivedTemplates()
    message = python(1, "tasks:same", template=1)
    for task in (b"\x81\xa3new\x01", b""):
        message.spec = task
        with pytest.raises(InvalidArgument, match="upgrade the executor"):
            received.find(message)
    message.template = 2
    with pytest.raises(InvalidArgument, match="has not sent it"):
        received.find(message)


async def prepared_template(tmp_path, **fields):
    """Prepare an assignment. Return the preparer, and a second assignment of the same template."""
    preparer = Preparer(context_in(tmp_path, agent=Mock()), Mock(), list, Mock())
    preparer.blobs.fetch = AsyncMock()
    preparer.blobs.store = Mock(directory=str)
    preparer._images.prepare = AsyncMock(side_effect=lambda assignment: assignment)
    first = decode.assignment(python(1, "tasks:same", attachments=DATA, project="shop", **fields))
    preparer.begin(replace(first, secrets={"DB": "first"}))
    await eventually(lambda: preparer._context.agent.prepared.called)
    await asyncio.sleep(0)
    return preparer, replace(first, fence=2, job_uid=2, secrets={"DB": "second"})


async def test_a_preparation_is_reused_until_a_file_changes(tmp_path):
    preparer, second = await prepared_template(tmp_path)

    assert preparer.reuse([second]) == [replace(second, is_ready=True, blob_dir="shop")]
    assert not second.template.prepared.secrets

    preparer.blobs.store.is_unchanged.return_value = False
    assert not preparer.reuse([second])[0].is_ready


async def test_each_job_resolves_its_image(tmp_path):
    preparer, second = await prepared_template(tmp_path, image="python:latest")

    assert not preparer.reuse([second])[0].is_ready


async def test_calls_of_one_template_keep_their_own_identity(start, leader, tmp_path):
    (tmp_path / "own.py").write_text(
        "import os\ndef names(_): return [os.environ[name] for name in ('TIFLOW_JOB_KEY', 'TIFLOW_FENCE', 'A')]"
    )
    await start(leader)
    sent = SentTemplates()

    for fence in (1, 2, 3):
        message = python(fence, "own:names", path=[tmp_path], env={"A": "$TIFLOW_CLUSTER_ID"}, job_key=f"k{fence}")
        shorten(sent, message)
        leader.assign(message)
        await leader.until(lambda fence=fence: leader.ends(fence))
        assert leader.results(fence) == {0: [f"k{fence}", str(fence), "c1"]}


async def test_the_children_of_a_whole_job_end_without_a_message(start, leader, tasks):
    await start(leader)

    leader.assign(
        python(1, "tasks:leave_daemon", path=[tasks], items=encode([str(tasks / "pid")]), is_whole_job=True)
    )
    await leader.until(lambda: leader.ends(1))

    await eventually(lambda: not alive(leader.results(1)[0]))
