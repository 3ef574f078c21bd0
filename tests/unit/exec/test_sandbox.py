"""Which means a level of the sandbox uses on which machine. Their effects: tests/system/security/test_sandbox.py."""

import pytest

from tests.unit.exec.fake_leader import command, python
from tiflow.exec.supervisor.isolation.policy import Kernel, Policy, Requirements, decide

DATA, KEYS_AT_HOME = "/var/lib/tiflow", "/home/u/.config/tiflow"
BASIC = Requirements("basic", hidden=(DATA,), busy=("/tmp", "/etc", "/home/u"), needed=("/usr", "/tmp", "/home/u"))
AT_HOME = BASIC._replace(hidden=(DATA, KEYS_AT_HOME))
SHARED = BASIC._replace(shares_user=True, listing=f"{KEYS_AT_HOME}/private-paths")
USER = BASIC._replace(level="user", has_own_uids=True)
STRICT = USER._replace(level="strict", network="none")

CONTAINER = Kernel(landlock=6, seccomp=True)
ORDINARY = CONTAINER._replace(mounts=True, pids=True, network=True)
ROOT = ORDINARY._replace(is_privileged=True)


def means(policy: Policy) -> str:
    names = ("landlock", "mounts", "in_user_namespace", "pids", "no_network")
    return " ".join(name for name in names if getattr(policy, name))


@pytest.mark.parametrize(
    ("wanted", "kernel", "label", "used"),
    [
        (Requirements("off", hidden=(DATA,)), ROOT, "off", ""),
        (BASIC, ROOT, "basic", "landlock mounts"),
        (BASIC, ORDINARY, "basic", "landlock"),
        (AT_HOME, ORDINARY, "basic", "landlock mounts in_user_namespace"),
        (SHARED, ORDINARY, "basic", "landlock mounts in_user_namespace"),
        (SHARED, CONTAINER, "basic-without-files", "landlock"),
        (SHARED._replace(listing=""), ROOT, "basic-without-files", "landlock mounts"),
        (AT_HOME, CONTAINER, "basic-without-files", "landlock"),
        (BASIC, ORDINARY._replace(landlock=2), "basic", "landlock mounts in_user_namespace pids"),
        (BASIC, ROOT._replace(landlock=1), "basic", "mounts pids"),
        (BASIC, CONTAINER._replace(landlock=5), "basic-without-signals", "landlock"),
        (BASIC, CONTAINER._replace(landlock=2), "basic-without-truncation.signals", "landlock"),
        (BASIC, Kernel(), "basic-without-files.truncation.processes.signals.calls", ""),
        (USER, ROOT._replace(landlock=2), "user", "landlock mounts"),
        (USER, Kernel(seccomp=True), "user-without-tmp", ""),
        (USER._replace(has_own_uids=False), ORDINARY, "user-without-uid", "landlock mounts in_user_namespace"),
        (STRICT, ROOT, "strict", "landlock mounts pids no_network"),
        (STRICT._replace(network="host"), ROOT, "strict", "landlock mounts pids"),
        (STRICT, ROOT._replace(network=False), "strict-without-network", "landlock mounts pids"),
        (STRICT, CONTAINER, "strict-without-tmp.namespaces.network", "landlock"),
    ],
)
def test_the_cheapest_means_are_used_and_the_label_names_what_is_missing(
    wanted: Requirements, kernel: Kernel, label: str, used: str
):
    policy = decide(wanted, kernel)

    assert (policy.label, means(policy)) == (label, used)


def test_landlock_hides_nothing_below_a_directory_in_which_jobs_make_files():
    policy = decide(AT_HOME._replace(settings=("/etc/tiflow/executor.toml", "/srv/executor.toml")), CONTAINER)

    assert (policy.hidden, policy.exposed) == ([DATA, "/srv/executor.toml"], [KEYS_AT_HOME])


def test_settings_alone_are_no_reason_for_a_user_namespace():
    assert means(decide(BASIC._replace(settings=(KEYS_AT_HOME,)), ORDINARY)) == "landlock"


def test_what_tasks_need_is_not_hidden():
    policy = decide(USER._replace(hidden=("/opt", DATA, f"{DATA}/key"), needed=("/opt/py", "/tmp", "/tmp/py")), ROOT)

    assert (policy.hidden, policy.exposed, policy.in_tmp) == ([DATA], ["/opt"], ["/tmp/py"])


@pytest.mark.tier(2)
@pytest.mark.parametrize("kind", ["command", "python"])
async def test_without_a_sandbox_a_task_that_kills_the_supervisor_fails_if_no_other_task_ran(
    start, leader, tasks, kind
):
    await start(leader, sandbox={"level": "off"})
    kills = {
        "command": command(1, "sh", "-c", "kill -KILL $PPID; sleep 60"),
        "python": python(1, "tasks:kill_parent", 2, path=[tasks]),
    }

    leader.assign(kills[kind])
    await leader.until(lambda: leader.late_events)

    ends = {(event.start, event.kind): event.error for event in leader.late_events if event.kind != "started"}
    failed = {(0, "failed"): "the supervisor of its executor was killed while only this task ran"}
    assert ends == failed | ({(1, "released"): ""} if kind == "python" else {})
