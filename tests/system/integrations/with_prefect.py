"""examples/prefect_runner.py with a real Prefect server."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import httpx

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, eventually


def test_a_flow_runs_on_the_cluster_and_prefect_knows_its_tasks(
    master_addrs: str, prefect_settings: dict[str, str], tmp_path: Path
):
    shutil.copy(REPOSITORY / "examples/prefect_runner.py", tmp_path)
    shutil.copy(Path(__file__).with_name("flows.py"), tmp_path)

    output = subprocess.check_output(
        [sys.executable, "flows.py"],
        cwd=tmp_path,
        env=os.environ | prefect_settings | {"TIFLOW_MASTER_ADDRS": master_addrs},
        timeout=120 * SLOWDOWN,
    )

    seen = json.loads(output.splitlines()[-1])
    flow_run = {"flow_run_id": {"any_": [seen.pop("id")]}}
    assert seen == {
        "total": 14,
        "on the cluster": True,
        "allowed failure": "KeyError",
        "nested": "int",
        "crash": "survived",
        "skipped": ["NotReady", "NotReady"],
        "error": "KeyError('on purpose')",
    }
    with tiflow.connect(master_addrs) as client:
        assert [job.id for job in client.jobs() if not job.ended] == []

    def read(kind: str) -> list[dict]:
        return httpx.post(f"{prefect_settings['PREFECT_API_URL']}/{kind}/filter", json={kind: flow_run}).json()

    def is_recorded() -> bool:
        runs = sorted(read("task_runs"), key=lambda run: run["name"])
        states = [(run["name"].rpartition("-")[0], run["state_name"]) for run in runs]
        assert sorted(states) == [
            ("crash_once", "Completed"),
            ("fail", "Failed"),
            *[("kind", "Completed")] * 2,
            *[("kind", "NotReady")] * 2,
            ("nested", "Completed"),
            ("second_try", "Completed"),
            *[("square", "Completed")] * 3,
            ("total", "Completed"),
            ("unawaited", "Completed"),
        ]
        assert {one["id"] for one in runs[-2]["task_inputs"]["numbers"]} == {run["id"] for run in runs[-5:-2]}
        return {"squaring 1", "squaring 2", "squaring 3"} <= {log["message"] for log in read("logs")}

    eventually(is_recorded)
