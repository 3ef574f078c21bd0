"""Values, exceptions, ids and digests between every pair of supported Pythons, and between this release and 0.3.0."""

import os
import subprocess
from pathlib import Path

import pytest

from scripts.release import PYTHONS
from tests.support.apps import write_app
from tests.support.cluster import Cluster
from tests.support.pythons import ROOT, with_client
from tests.system.upgrade.releases import extract


def run(version: str, release: Path, *args: str | Path) -> None:
    argv = [with_client(version), "-P", "-m", "tests.support.python_records", *args]
    subprocess.run(argv, env=os.environ | {"PYTHONPATH": f"{release}:{ROOT}"}, check=True, timeout=300)


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    tree = extract("0.3.0", tmp_path_factory.mktemp("release"))
    (tree / "tests").rename(tree / "unused")
    return tree


@pytest.fixture(scope="module")
def records(old: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("records")
    for version in PYTHONS:
        run(version, old, "record", directory / f"0.3-python-{version}.gz")
        run(version, ROOT, "record", directory / f"0.4-python-{version}.gz")
    return directory


@pytest.mark.parametrize("version", PYTHONS)
def test_each_python_reads_what_all_others_have_recorded(version: str, records: Path, old: Path):
    run(version, ROOT, "check", *records.iterdir(), *ROOT.glob("tests/unit/golden/pythons/*.gz"))
    run(version, old, "load", *records.glob("0.4-*"))


def test_each_python_repeats_the_starts_of_all_others(cluster: Cluster, old: Path, tmp_path: Path):
    cluster.client().apps.deploy(write_app(tmp_path, "@tiflow.task\ndef echo(value): return value"))
    code = """
import pathlib, sys, tiflow
value = 21, pathlib.Path("a/b")
for id in sys.argv[1:]:
    job = tiflow.connect().function("shop/echo").options(id=id).start(value)
    assert id.startswith("old") or job.result(60) == value
"""

    def start(version: str, release: Path, *ids: str) -> None:
        env = os.environ | cluster.client_environment()
        subprocess.run([with_client(version), "-c", code, *ids], cwd=release, env=env, check=True, timeout=300)

    for version in PYTHONS:
        start(version, old, f"old-{version}")
    for version in PYTHONS:
        start(version, ROOT, f"new-{version}", "shared", *(f"old-{other}" for other in PYTHONS))
