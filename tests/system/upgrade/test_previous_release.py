"""Tests of this release together with the previous one, whose commit is in the file `previous`.

A change that breaks these tests would break clusters during an upgrade. New fields need a format (`Since`).
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, Cluster, eventually
from tests.system.upgrade.releases import cli, patch, previous, restart, roll_masters
from tiflow.meta import schema
from tiflow.meta.tables import open_engine

SHOP = """
import os
import tiflow

@tiflow.task
def write(ledger: str, line: str) -> bytes:
    with open(ledger, "a") as file:
        print(line, file=file)
    return os.urandom(300_000)  # too large for the replicated state

@tiflow.workflow
def order(ledger: str) -> int:
    receipt = write(ledger, "charged")
    tiflow.signal("shipped").result()
    return len(receipt + write(ledger, "mailed"))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return previous(tmp_path_factory.mktemp("previous"))


def test_the_recorded_logs_of_the_previous_release_are_unchanged(old: Path):
    """tests/unit/golden applies these logs, so rewriting them would hide an incompatible change."""
    released = sorted(old.glob("tests/unit/golden/format-*"))

    assert released
    for file in released:
        assert (REPOSITORY / file.relative_to(old)).read_bytes() == file.read_bytes(), file.name


def test_the_public_names_of_the_previous_release_still_exist(old: Path):
    program = f"{patch(old)}\nimport tiflow; print(*tiflow.__all__)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert {"task"} <= set(done.stdout.split()) <= set(tiflow.__all__)


@pytest.mark.tier(3)
def test_workflows_continue_after_an_upgrade_and_after_a_downgrade(
    new_cluster: Callable[..., Cluster], old: Path, tmp_path: Path
):
    patches = dict.fromkeys(("m1", "m2", "m3", "e1"), patch(old))
    cluster = new_cluster(masters=3, executors=1, patches=patches)
    client = cluster.client()
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["shop"]\n')

    def old_cli(*args: str) -> None:
        done = cli(old, "--master-addrs", cluster.master_addrs, *args, cwd=tmp_path)
        assert done.returncode == 0, done.stderr

    old_cli("deploy")
    for job_id, release in (("upgraded", ""), ("downgraded", patch(old))):
        ledger = tmp_path / job_id
        old_cli("job", "run", "shop/order", "--detach", "--id", job_id, str(ledger))
        job = client.job(job_id)
        eventually(lambda job=job: "signal shipped" in "".join(job.info().waiting))

        roll_masters(cluster, release)
        restart(cluster, "e1", release)
        job.signal("shipped")

        assert job.result(timeout=120) == 600_000
        assert ledger.read_text() == "charged\nmailed\n"


def test_the_previous_release_accepts_the_schema_of_the_database(old: Path, tmp_path: Path):
    """Masters migrate the database when they start, and this must not prevent a downgrade."""
    url = f"sqlite:///{tmp_path}/metadata.db"
    schema.ensure(open_engine(url))
    program = f"{patch(old)}\nfrom tiflow.meta import schema, tables; schema.ensure(tables.open_engine({url!r}))"

    subprocess.run([sys.executable, "-c", program], check=True)
