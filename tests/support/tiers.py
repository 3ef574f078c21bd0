"""A pytest plugin that selects tests by tier. docs/contributing/tests.md describes what belongs in each tier.

The directory of a test gives its tier: 2 in tests/system, and 1 everywhere else.
`@pytest.mark.tier(n)` on a test, a parameter or a module overrides that. `--tiers` selects the tiers to run, but a
file or test that is named on the command line always runs.

In a run that includes tier 3, a skipped test fails. Hypothesis uses a fixed seed in all tiers, unless
`--hypothesis-profile=random` is given.
"""

import re
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

ROOT = Path(__file__).parents[2]
SYSTEM = ROOT / "tests/system"
TIERS = {1, 2, 3}
#: Start the reason of a skip with this if installing something cannot help, such as a MySQL-only test on MariaDB.
NOT_APPLICABLE = "not applicable:"

# Neither profile looks at the clock, because the machine may be slow or busy.
NO_CLOCKS = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("fixed", NO_CLOCKS, derandomize=True, database=None)
settings.register_profile("random", NO_CLOCKS, derandomize=False)
settings.load_profile("fixed")


def parse_tiers(text: str) -> list[int]:
    tiers = [int(word) for word in text.split(",")]
    if not TIERS.issuperset(tiers):
        raise ValueError(text)
    return tiers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tiers", type=parse_tiers, default=[1, 2], help="the tiers of tests to run (default: 1,2)")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "tier(n): run this test in tier 1, 2 or 3 instead of its directory's tier")


def is_system_test(path: Path) -> bool:
    return path.is_relative_to(SYSTEM)


def default_tier(path: Path) -> int:
    return 2 if is_system_test(path) else 1


def tier_of(item: pytest.Item) -> int:
    marker = item.get_closest_marker("tier")
    if marker is None:
        return default_tier(item.path)
    (tier,) = marker.args
    if tier not in TIERS:
        raise pytest.UsageError(f"{item.nodeid}: the tier must be 1, 2 or 3, not {tier!r}")
    return tier


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import files whose tests cannot be selected. That takes time, and some system tests need programs that
    tier 1 does not install."""
    tiers = config.option.tiers
    if not collection_path.match("test_*.py") or default_tier(collection_path) in tiers:
        return None
    marks = re.findall(r"mark\.tier\((.*)", collection_path.read_text())
    if any(str(tier) in mark for mark in marks for tier in tiers):
        return None
    return True


def pytest_collection_modifyitems(session: pytest.Session, config: pytest.Config, items: list[pytest.Item]) -> None:
    selected, deselected = [], []
    for item in items:
        if tier_of(item) in config.option.tiers or session.isinitpath(item.path):
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def fail_if_skipped(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    if 3 not in config.option.tiers or not report.skipped or hasattr(report, "wasxfail"):
        return
    _path, _line, reason = report.longrepr
    if NOT_APPLICABLE not in reason:
        report.outcome = "failed"
        report.longrepr = f"{reason}\nA run that includes tier 3 must not skip tests."


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    fail_if_skipped(item.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    fail_if_skipped(collector.config, report)
    return report
