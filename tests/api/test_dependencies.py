"""Groups that depend on other groups of their job, on a cluster of real processes."""

import json
from pathlib import Path

from tests.support.calls import start_map
from tests.support.cluster import REPOSITORY, Cluster, eventually
from tests.support.work import marks
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import After, Command, GroupSpec, JobSpec, Python, RetryPolicy

WORK = str(Path(marks.__file__).parent)


def recorded_group(name: str, path: Path, seconds: float, count: int, *after: str) -> GroupSpec:
    items = items_encode([[str(path), seconds]] * count)
    return GroupSpec(
        name, Python("marks:hold", (WORK,)), count, items, retry=RetryPolicy(5, 0.01), after=tuple(map(After, after))
    )


def test_the_example_computes_a_sum_and_cleans_up(cluster: Cluster):
    ran = cluster.cli("job", "run", str(REPOSITORY / "examples" / "dag.toml"), "--id", "sums", "--json", check=True)

    info = json.loads(ran.stdout)
    assert (info["state"], [group["succeeded"] for group in info["groups"]]) == ("succeeded", [3, 3, 1, 1])
    assert cluster.cli("job", "logs", "sums", "--group", "add", check=True).stdout == "60 lines\n"
    assert not Path("/tmp/tiflow-dag-sums").exists()


def test_a_group_without_tasks_does_not_block_the_groups_after_it(cluster: Cluster, tmp_path: Path):
    file = tmp_path / "job.toml"
    file.write_text("""
        [[group]]
        name = "convert"
        argv = ["false", "{item}"]
        items-glob = "*.csv"
        [[group]]
        name = "report"
        argv = ["true"]
        after = ["convert"]
    """)

    ran = cluster.cli("job", "run", str(file))
    nothing = start_map(cluster.client(), "math:sqrt", [])

    assert ran.returncode == 0, ran.stderr
    assert f"group convert has no tasks: no file matches {tmp_path}/*.csv\n" in ran.stderr
    assert (nothing.info().state, list(nothing.results())) == ("succeeded", [])
    assert "it had no tasks" in cluster.cli("job", "wait", nothing.id, check=True).stdout


def test_waiting_and_skipped_tasks_are_shown_with_the_reason(cluster: Cluster, tmp_path: Path):
    gate = tmp_path / "gate"
    script = f"until test -e {gate}; do sleep 0.05; done; exit 1"
    once = RetryPolicy(attempts=1)
    job = cluster.client().start(
        JobSpec(
            "",
            (
                GroupSpec("first", Command(("sh", "-c", script)), retry=once),
                GroupSpec("second", Command(("true",)), 2, after=(After("first"),)),
                GroupSpec("last", Command(("true",)), after=(After("second", "always"),)),
            ),
        )
    )

    eventually(lambda: job.info().running)
    shown = cluster.cli("job", "get", job.id, check=True).stdout
    assert "second: 2 of 2 tasks wait: after first\n" in shown
    assert "last: 1 of 1 tasks wait: after second (always)\n" in shown
    assert [task.reason for task in job.tasks(group="second")] == ["after first"] * 2
    gate.touch()

    info = job.wait(timeout=20)
    assert (info.state, info.failed, info.skipped, info.succeeded) == ("failed", 1, 2, 1)
    assert [result.state for result in job.results(details=True)] == ["failed", "skipped", "skipped", "succeeded"]
    output = cluster.cli("job", "tasks", job.id, "--group", "second", check=True).stdout
    assert output.count("skipped, because not all tasks of first succeeded") == 2
