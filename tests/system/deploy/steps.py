"""Steps that the scenarios with install.sh share."""

import json
import re
import shlex
import shutil

from tests.support.cluster import eventually
from tests.system.deploy.machines import WITHIN_S, Machine
from tiflow import __version__

APP = """
import os

import tiflow


@tiflow.task
def produce():
    return os.urandom(1_000_000)


@tiflow.task(secrets={"WORD": "default/word"})
def measure(data):
    return f"{len(data)} {os.environ['WORD']}"


@tiflow.task(cron="0 0 1 1 *")
def yearly():
    pass


@tiflow.workflow
def order():
    data = produce()
    tiflow.signal("go").result()
    return measure(data)
"""


def copy_software(machine: Machine, bundle: str) -> None:
    """Give a machine the software of a bundle. pip is slow, so it runs only on the first machine that needs it."""
    archive = f"{bundle}-installed.tar"
    if (machine.shared / archive).exists():
        machine.shell(
            f"mkdir -p /opt/tiflow/versions; tar -C /opt/tiflow/versions --skip-old-files -xf /shared/{archive}"
        )
        return
    machine.shell(f"/shared/{bundle}/install.sh")
    machine.shell(f"tar -C /opt/tiflow/versions -cf {archive} $(basename $(readlink /opt/tiflow/current))")
    shutil.move(machine.marks / archive, machine.shared)


def install(machine: Machine, options: str, source: str = "this", stdin: str = "") -> str:
    output = machine.shell(f"/shared/{source}/install.sh {options}", stdin)
    print(f"$ install.sh {options}\n{output}")
    assert not re.search(r"\bt[fj]_\w{12}_", output), "the installer prints no token"
    return output


def refusal(machine: Machine, options: str, source: str = "this") -> str:
    code, output = machine.attempt(f"/shared/{source}/install.sh {options}")
    print(f"$ install.sh {options}\n{output}")
    assert code == 1
    assert "Traceback" not in output
    return output


def copy_join_file(first: Machine, other: Machine) -> None:
    first.shell("cp -p /root/tiflow-join.tar .")
    shutil.copy(first.marks / "tiflow-join.tar", other.marks)


def wait_for_cluster(machine: Machine, *, masters: int, executors: int, release: str = __version__) -> None:
    def is_complete() -> bool:
        code, output = machine.attempt("tiflow raft status --json 2>/dev/null")
        if code != 0:
            return False
        voters = [one for one in json.loads(output)["masters"] if one["role"] in ("leader", "follower")]
        if [one["version"] for one in voters if not one["learner"]] != [release] * masters:
            return False
        listed = json.loads(machine.shell("tiflow executor list --json 2>/dev/null"))
        return [one["version"] for one in listed if one["state"] == "alive" and one["connected"]] == [
            release
        ] * executors

    eventually(is_complete, WITHIN_S)


def start_work(machine: Machine) -> None:
    """Leave a workflow that waits, and that needs a large result and a secret when it continues."""
    machine.write("/marks/work/work.py", APP)
    machine.write("/marks/work/pyproject.toml", '[tool.tiflow]\napp = "work"\nmodules = ["work"]\n')
    machine.shell("echo kept | tiflow secret put default/word; cd work; tiflow deploy")
    machine.shell("tiflow job run work/order --detach --id waiting")
    eventually(lambda: "signal go" in machine.shell("tiflow job get waiting"), WITHIN_S)


def finish_work(machine: Machine) -> None:
    machine.shell("tiflow job signal waiting go; tiflow job wait waiting")
    assert "1000000 kept" in machine.shell("tiflow job results waiting")
    assert "work.yearly" in machine.shell("tiflow schedule list")


def run_task(machine: Machine, project: str, script: str) -> str:
    """Return the stdout and stderr of a task, even if its script fails."""
    script = shlex.quote(f"({script}) 2>&1; true")
    return machine.shell(f"TIFLOW_PROJECT={project} tiflow job run -- sh -c {script} 2>/dev/null").strip()
