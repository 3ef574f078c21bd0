"""The rules that keep the tiers of tests honest."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import REPOSITORY, Cluster

SAMPLE = """
import pytest

def test_default(): pass

@pytest.mark.tier(2)
def test_second(): pass

@pytest.mark.tier(3)
def test_third(): pass

def test_missing_program(): pytest.skip("tmux is not installed")

def test_other_database(): pytest.skip("not applicable: only MySQL has tags")
"""


@pytest.mark.tier(2)
@pytest.mark.parametrize(
    ("args", "summary"),
    [
        (["--tiers=1", "."], "1 passed, 2 skipped, 2 deselected"),
        (["--tiers=1", "test_sample.py"], "3 passed, 2 skipped in"),
        (["--tiers=1,2,3", "."], "1 failed, 3 passed, 1 skipped in"),
    ],
)
def test_tiers_select_tests_and_the_third_allows_no_skips(tmp_path: Path, args: list[str], summary: str):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.tiers", *args]
    env = {"PYTHONPATH": str(REPOSITORY), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    assert summary in done.stdout, done.stdout + done.stderr


def test_only_system_tests_may_start_a_private_cluster(tmp_path: Path):
    with pytest.raises(RuntimeError, match="tests/system"):
        Cluster(masters=1, executors=0, data_dir=tmp_path).start()
