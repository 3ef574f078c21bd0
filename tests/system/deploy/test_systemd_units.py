"""Tests of the systemd units, as systemd itself parses them."""

import re
import shutil
from pathlib import Path

import pytest

from tests.system.deploy.tools import ENGINE, run
from tiflow.config.executor import ExecutorConfig

UNITS = sorted((ENGINE / "systemd").glob("*.service"))


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_systemd_accepts_each_unit(unit: Path, tmp_path: Path):
    # `verify` checks that the program exists, but it is not installed here
    copy = tmp_path / unit.name
    copy.write_text(unit.read_text().replace("/opt/tiflow/current/bin/tiflow", "/bin/true"))
    done = run("systemd-analyze", "verify", str(copy))
    messages = [line for line in (done.stdout + done.stderr).splitlines() if str(copy) in line or unit.name in line]
    assert not messages
    assert done.returncode == 0


def test_units_are_always_restarted_and_survive_tasks_that_run_out_of_memory():
    for name in ("master", "executor"):
        unit = ENGINE / f"systemd/tiflow-{name}.service"
        assert "StartLimitIntervalSec=0" in unit.read_text().partition("[Service]")[0], unit.name
    executor = next(unit for unit in UNITS if "executor" in unit.name).read_text()
    assert "OOMPolicy=continue" in executor, "by default, systemd stops the executor together with the task"


def test_the_unit_and_the_compose_files_outlast_the_shutdown_of_an_executor():
    assert ExecutorConfig().shutdown_timeout.seconds == 540
    assert "\nTimeoutStopSec=600\n" in (ENGINE / "systemd" / "tiflow-executor.service").read_text()
    assert "stop_grace_period: 10m\n" in (ENGINE / "docker-compose" / "base.yaml").read_text()


def test_masters_executors_and_tasks_have_their_own_users():
    users = re.findall(r"(?:\nUser|--sandbox-user)=(\S+)", "".join(unit.read_text() for unit in UNITS))
    assert sorted(users) == ["tiflow-executor", "tiflow-master", "tiflow-task"]
