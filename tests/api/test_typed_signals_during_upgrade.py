"""Code gets the new conversion of typed signals only once no executor of 0.3 can run it."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from pydantic import BaseModel

import tiflow
from tests.support.calls import spec_of, start_workflow
from tests.support.cluster import Cluster
from tiflow.views.overview import Overview

APP = """
import pydantic, tiflow

class Line(pydantic.BaseModel):
    count: int = 1

lines = tiflow.Signal("lines", list[Line])

@tiflow.workflow
def order():
    return sorted(tiflow.signal(lines).result()[0].model_fields_set)
"""


class Line(BaseModel):
    count: int = 1


@pytest.mark.tier(2)
@pytest.mark.parametrize(
    ("overview", "fields"),
    [({"format": 3}, ["count"]), ({"versions": {"0.3.0": 1}}, ["count"]), ({}, [])],
)
def test_the_rules_of_new_code_follow_the_cluster(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overview: dict[str, object], fields: list[str]
):
    lines = tiflow.Signal("lines", list[Line])

    @tiflow.workflow
    def order():
        return sorted(tiflow.signal(lines).result()[0].model_fields_set)

    with tiflow.connect(cluster.master_addrs) as client:
        call = client.services.masters.call

        def with_format(*args, **kwargs):
            reply = call(*args, **kwargs)
            return replace(reply, **overview) if isinstance(reply, Overview) else reply

        monkeypatch.setattr(client.services.masters, "call", with_format)
        run = start_workflow(client, order, (), {})
        run.signal(lines, [Line()])
        assert run.result(60) == fields

        (tmp_path / "shop.py").write_text(APP)
        (tmp_path / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["shop"]\n')
        client.apps.deploy(tmp_path)
        deployed = client.function("shop/order").start()
        assert spec_of(deployed).task.work.rules == spec_of(run).task.work.rules
