"""The alerts and the dashboard, tested with promtool. Each case changes some series of a healthy cluster."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.system.deploy.tools import ENGINE, REPOSITORY, run, tool

MONITORING, CHART = ENGINE / "monitoring", ENGINE / "helm" / "tiflow"
RULES = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"][0]["rules"]
Series = dict[str, Any]  #: a constant, or promtool's notation with a value per minute


def rate(per_minute: int) -> str:
    return f"0+{per_minute}x70"


def slow(name: str, bound: float, percent: int) -> Series:
    counts = {bound: 100 - percent, 1.0: 100, "+Inf": 100}
    return {f'{name}_seconds_bucket le="{le}"': rate(count) for le, count in counts.items()}


def attempts(succeeded: int, failed: int) -> Series:
    counts = {"succeeded": succeeded, "failed": failed}
    return {f'task_attempts_total outcome="{outcome}"': rate(count) for outcome, count in counts.items()}


def calls(succeeded: Any, failed: Any, retries: Any = 0, function: str = "shop/mail") -> Series:
    labels = f'project="default",function="{function}"'
    return {
        f'tasks_ended_total {labels},outcome="succeeded"': succeeded,
        f'tasks_ended_total {labels},outcome="failed"': failed,
        f"task_retries_total {labels}": retries,
        "at": 20,
    }


def waiting(oldest_s: Any, runs: Any, calls: Any = 100) -> Series:
    labels = 'project="default",function="shop/mail"'
    series = {"tasks_oldest_wait_seconds": oldest_s, "task_run_seconds_count": runs, "tasks_waiting": calls}
    return {f"{name} {labels}": values for name, values in series.items()} | {"at": 25}


def queued(reason: str) -> Series:
    return {"jobs_queued": 1, f'placement_refusals_total filter="{reason}"': rate(6)}


def peers(*up: int) -> Series:
    return {"raft_members": len(up) + 1} | {f'raft_peer_up peer="{name}"': one for name, one in enumerate(up)}


HEALTHY: Series = peers(1, 1) | {
    "at": 16,  # minute at which the alerts are read
    "up": 1,
    "raft_is_leader": 1,
    "raft_disk_reserve_bytes": 100,
    "raft_election_timeout_seconds": 0.5,
    'slots state="free"': 4,
    "tasks_placed_total": 7,
}
#: the alert and its severities, series with which it alone fires, and similar series with which nothing fires
CASES: list[tuple[str, Series, Series]] = [
    ("NoLeader page", {"raft_is_leader": "1x14 0 0"}, {"raft_is_leader": "1x15 0"}),
    ("NoLeader page", {"raft_is_leader": "1x9 stale"}, {'raft_is_leader pod="follower"': 0}),
    ("MasterDown ticket", {"up": 0}, {"up": "1x14 0 0"}),
    ("MasterDown ticket page", peers(1, 0), peers(1, 1)),
    ("MasterDown ticket", peers(1, 1, 1, 0), peers(1, 1, 1, 1)),
    ("MasterDown ticket page", peers(1, 1, 0, 0), {}),
    ("LeaderChanges ticket", {"raft_leader_changes_total": "5x12 9x5"}, {"raft_leader_changes_total": "5x12 8x5"}),
    ("DiskFilling ticket", {"raft_disk_filling": 1}, {"raft_disk_filling": "0x12 1x4"}),
    ("DiskFilling ticket", {"executors_disk_filling": 2}, {"executors_disk_filling": 0}),
    ("DiskLow page", {"raft_disk_free_bytes": 149}, {"raft_disk_free_bytes": 151}),
    ("DiskLow page", {"raft_disk_free_bytes": "2000-10x70", "at": 40}, {"raft_disk_free_bytes": "3000-100x16"}),
    ("SlowDisk ticket", slow("raft_fsync", 0.1, 2), slow("raft_fsync", 0.1, 0)),
    ("FollowerLag ticket", {"raft_peer_lag_entries": 10_001}, {"raft_peer_lag_entries": "0x12 50000x4"}),
    ("LoopLag page", slow("loop_lag", 0.25, 2), slow("loop_lag", 0.25, 2) | {"raft_election_timeout_seconds": 2}),
    (
        "ExecutorsLost page",
        {"executors_fixed": "10x60 7x10", "at": 65},
        {"executors_fixed": "10x60 stale", 'executors_fixed pod="new leader"': "_x61 8x10", "at": 65},
    ),
    ("NothingPlaced page", queued("none"), queued("quota")),
    ("NothingPlaced page", queued("selector"), queued("selector") | {"tasks_placed_total": rate(1)}),
    ("TasksFailing ticket", attempts(89, 11), attempts(91, 9)),
    ("TasksFailing ticket", attempts(0, 11) | {"at": 21}, attempts(0, 9) | {"at": 21}),
    ("FunctionFailing ticket", calls(rate(1), rate(2)), calls(rate(2), rate(1), rate(5))),
    ("FunctionFailing ticket", calls(0, rate(1)), calls(0, rate(1), function="other")),
    ("FunctionFailing ticket", calls(0, 0, "0 1x4 2x4 3x4 4x4"), calls(0, "0 0 1x70", "0 5x70")),
    (
        "FunctionFailing ticket",
        calls(0, "0 1x59 2x59 3x59") | {"at": 140, "up": "1x150", "raft_is_leader": "1x150"},
        calls("0x70 1x90", "0 1x59 2x59 3x59") | {"at": 140, "up": "1x150", "raft_is_leader": "1x150"},
    ),
    (  # another master leads and goes on counting, or the leader restarts
        "FunctionFailing ticket",
        calls(0, "0+1x9 9x20")
        | {'tasks_ended_total project="default",function="shop/mail",outcome="failed",pod="m2"': "0x9 1+1x20"},
        calls("500x9 0x20", "90x9 0x20"),
    ),
    ("QueueStuck ticket", waiting("0+60x70", 7), waiting("0+60x70", rate(1))),
    ("QueueStuck ticket", waiting(2_000, 0, "100+1x70"), waiting(2_000, 0, "100-1x70")),
    ("QueueStuck ticket", waiting(901, 0), waiting(899, 0)),
    ("ScheduleLate page", {"schedule_late_seconds": 121}, {"schedule_late_seconds": 119}),
    ("ScheduleBlocked ticket", {"schedules_blocked": 1}, {"schedules_blocked": 0}),
    (
        "DataAtRisk ticket",
        {'data_blobs_at_risk state="degraded"': 1},
        {'data_blobs_at_risk state="degraded"': "0x12 9x4"},
    ),
    (
        "DataAtRisk page",
        {'data_blobs_at_risk state="lost"': "0x14 1 1"},
        {'data_blobs_at_risk state="lost"': "0x15 1"},
    ),
    ("MetadataBehind ticket", {"metadata_available": 0}, {"metadata_available": "1x6 0x10"}),
    ("MetadataBehind ticket", {"metadata_lag_revisions": 10_001}, {"metadata_lag_revisions": 9_999}),
    ("MetadataBehind ticket", {"metadata_lag_seconds": 61}, {"metadata_lag_seconds": 59}),
    ("MetadataBehind ticket", {"metadata_refused_jobs": 1}, {"metadata_refused_jobs": 0}),
    ("MetadataBehind ticket", {"archive_available": 0}, {"archive_available": 1}),
    ("BackupFailing ticket", {"backup_failing": 1}, {"backup_failing": "0x6 1x10"}),
    (
        "TokenExpires ticket",
        {'token_expiry_timestamp_seconds token="3f9a1c07be52"': 1_800_000_000},
        {'token_expiry_timestamp_seconds token="3f9a1c07be52"': "1800000000x5 stale"},
    ),
    ("CertificateExpires ticket", {"certificate_expires_soon": 1}, {"certificate_expires_soon": 0}),
]


def promtool(*arguments: object) -> None:
    done = run(tool("promtool"), *map(str, arguments))
    assert done.returncode == 0, done.stdout + done.stderr


def case(series: Series, target: str, alert: str = "", *severities: str) -> dict[str, Any]:
    inputs, changed = [], HEALTHY | series
    minute = changed.pop("at")
    for key, value in changed.items():
        name, _, labels = key.partition(" ")
        name = name if name == "up" else f"tiflow_{name}"
        values = value if isinstance(value, str) else f"{value}x70"
        inputs.append({"series": f'{name}{{{target},instance="m1",{labels}}}', "values": values})
    firing = [{"labels": f'{{alertname="Tiflow{alert}",severity="{one}"}}', "value": 1} for one in severities]
    query = f'max by (alertname, severity) (ALERTS{{alertstate="firing",{target}}}) # {series}'
    check = {"expr": query, "eval_time": f"{minute}m", "exp_samples": firing}
    return {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}


def check_cases(rules: Path, target: str, cases: list[tuple[str, Series, Series]], file: Path) -> None:
    tests = [case(bad, target, *alert.split()) for alert, bad, _ in cases]
    tests += [case(good, target) for _, _, good in cases]
    file.write_text(json.dumps({"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": tests}))
    promtool("check", "rules", "--lint-fatal", rules)
    promtool("test", "rules", file)


@pytest.mark.tier(3)
def test_each_alert_fires_only_when_it_should_and_has_a_runbook(tmp_path: Path):
    check_cases(MONITORING / "alerts.yaml", 'job="tiflow"', CASES, tmp_path / "tests.json")

    assert {rule["alert"] for rule in RULES} == {f"Tiflow{alert.split()[0]}" for alert, _, _ in CASES}
    for rule in RULES:
        page, anchor = rule["annotations"]["runbook_url"].split("#")
        assert anchor == rule["alert"].lower()
        assert f"\n### {rule['alert']}\n" in (REPOSITORY / page).read_text()


def test_the_chart_has_the_same_alerts_and_dashboard(tmp_path: Path):
    values = "serviceMonitor.enabled=true,prometheusRule.enabled=true,grafanaDashboard.enabled=true"
    done = run(tool("helm4"), "template", "t", str(CHART), "--namespace", "n", "--set", values)
    found = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(done.stdout) if one}
    job = found["ServiceMonitor", "t-server-master"]["spec"]["endpoints"][0]["relabelings"][0]["replacement"]
    (tmp_path / "rules.json").write_text(json.dumps(found["PrometheusRule", "t-alerts"]["spec"]))

    check_cases(tmp_path / "rules.json", f'job="{job}",namespace="n"', [CASES[0], CASES[-1]], tmp_path / "tests.json")
    assert (CHART / "files" / "alerts.yaml").read_text() == (MONITORING / "alerts.yaml").read_text()
    assert found["ConfigMap", "t-dashboard"]["data"]["tiflow.json"] == (MONITORING / "dashboard.json").read_text()


def test_the_queries_of_the_dashboard_are_valid(tmp_path: Path):
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [re.sub(r"\$\w+", "5m", target["expr"]) for panel in panels for target in panel.get("targets", ())]
    rules = [{"record": f"query{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))

    promtool("check", "rules", tmp_path / "rules.json")
