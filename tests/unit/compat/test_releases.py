"""The knowledge of earlier releases is complete, and stays out of the engine."""

import importlib
import re
from pathlib import Path

import tiflow
from scripts.release import released_commits
from tests.unit.golden.recording import DIRECTORY
from tests.unit.sched.support import Cluster
from tiflow.compat import pickled_names, releases
from tiflow.sched.state.cluster import FORMAT, FORMAT_MIN

ROOT = Path(__file__).parents[3]
RELEASES = [version for version in released_commits(ROOT) if version != tiflow.__version__]
MAY_NAME_RELEASES = ("tiflow/compat/", "tiflow/replay/earlier_rules.py", "tiflow/web/static/vendor/")


def test_the_format_of_each_earlier_release_is_known():
    assert set(releases.FORMATS.values()) >= set(range(1, FORMAT))
    assert all(version.startswith(tuple(releases.FORMATS)) for version in RELEASES)
    assert not releases.is_older(tiflow.__version__, FORMAT)


def test_the_engine_names_no_earlier_release():
    minors = "|".join({version.rpartition(".")[0].replace(".", "[._]") for version in RELEASES})
    named = re.compile(
        rf"(?i)\b(tiflow|releases?|of|in|since|before|until|beside) ({minors})(\.\d)?(?![\d%]| (m?s|CPUs?)\b)"
        rf"""|["']({minors})\.(\d["']|["'])|_({minors})\b"""
    )
    sources = (file for file in (ROOT / "tiflow").rglob("*") if file.suffix in (".py", ".js", ".proto"))
    found = [
        f"{name}: {match[0]}"
        for file in sources
        if not (name := file.relative_to(ROOT).as_posix()).startswith(MAY_NAME_RELEASES)
        for match in named.finditer(file.read_text())
    ]

    assert found == [], "describe the data instead, or convert it in tiflow/compat"


def test_each_renamed_class_is_listed_so_that_recorded_digests_still_match():
    renamed = {}
    for line in (DIRECTORY / "pickled-names.txt").read_text().splitlines():
        module, _, stored = line.split()[0].partition(":")
        found = getattr(importlib.import_module(module), stored, None)
        if isinstance(found, type) and found.__name__ != stored:
            renamed[found.__name__] = stored

    assert renamed == pickled_names.RENAMED


def test_tests_and_simulators_run_in_the_present_format():
    """They all begin with an empty state, as a new cluster does."""
    cluster = Cluster()
    cluster.join()

    assert cluster.state.cluster[0].format == FORMAT >= FORMAT_MIN
