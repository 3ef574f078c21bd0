"""Tasks that run as another user than their executor: `sandbox.user`."""

import os
import pwd
import signal
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, channel_of, eventually
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc import tiflow_pb2_grpc as rpc

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

#: as with systemd: only four capabilities, which the kernel does not drop when the user changes
CAPABILITIES = "-all,+chown,+kill,+setgid,+setuid"
SETPRIV = (
    "setpriv",
    "--no-new-privs",
    "--securebits=+no_setuid_fixup",
    *(f"--{kind}={CAPABILITIES}" for kind in ("bounding-set", "inh-caps", "ambient-caps")),
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    made = Cluster(
        masters=1,
        executors=1,
        executor_config={"sandbox": {"user": "nobody"}, "pass-env": ["PATH", "TIFLOW_*"]},
        env={"PASSWORD": "secret"},
        before=lambda name: SETPRIV if name == "e1" else (),
    )
    made.directory.chmod(0o755)
    (made.directory / "key").write_text("secret")
    (made.directory / "key").chmod(0o640)
    for old in (made.data_dir("m1"), made.data_dir("e1") / "logs", made.data_dir("e1") / "results"):
        old.mkdir(0o755, parents=True)  # as an administrator may create them
    with made:
        yield made


def test_tasks_cannot_access_the_files_of_masters_and_executors(cluster: Cluster):
    script = f"""
        cd {cluster.directory}
        for path in key m1 e1 e1/logs e1/index e1/index/jobs.db e1/journal e1/executor.json e1/lock \
                /proc/{cluster.pid("e1")}/environ; do
            test -r $path -o -w $path && echo $path
        done
        grep -e '^Cap[IPEA].*\t.*[1-9a-f]' /proc/self/status
        echo $(id -un) $USER $(id -G) >>/dev/stdout
    """
    client, user = cluster.client(), pwd.getpwnam("nobody")

    (command,) = start_command(client, ["sh", "-c", script], result="stdout", retries=0).results(details=True)
    reads = [f"open('/proc/self/{name}').read()" for name in ("status", "environ")]
    status, environ = start_map(client, "builtins:eval", reads, retries=0).results()

    assert command.value == f"nobody nobody {user.pw_gid}\n"
    assert "Uid:" + f"\t{user.pw_uid}" * 4 in status
    assert "CapPrm:\t" + "0" * 16 in status
    assert "secret" not in environ


def test_the_executor_does_not_read_its_own_files_for_a_job(cluster: Cluster):
    client, top = cluster.client(), cluster.directory
    job = start_command(client, ["ln", "-s", str(top), "../files.0.1"], outputs=["x"], retries=0).wait(timeout=60)
    assert (top / f"e1/files/{job.uid}/0.1").is_symlink()
    (results := top / f"e1/results/{job.uid}").mkdir(parents=True)
    (results / "0.1").symlink_to(top / "key")  # a Python task can swap its result just before it is moved

    assert list(client.job(job.id).files()) == []
    with channel_of("master", client.admin.executors()[0].address) as channel:
        executor = rpc.ExecutorStub(channel)
        for file in ("", "key"):
            with pytest.raises(grpc.RpcError, match="not found"):
                list(executor.FetchResult(pb.FetchRequest(job_uid=job.uid, attempt=1, file=file)))
        with pytest.raises(grpc.RpcError, match="Permission denied"):
            executor.ReadItems(pb.ReadItemsRequest(file=f"{top}/key"))


def test_a_task_cannot_lock_later_tasks_out_of_their_directories(cluster: Cluster):
    client, parts = cluster.client(), [str(cluster.data_dir("e1") / name) for name in ("work", "results", "files")]
    script = 'chmod 0 "$@"; chmod 0 ../tmp ..'  # only the last two are its own

    job = start_command(client, ["sh", "-c", script, "sh", *parts], outputs=[], retries=0).wait(timeout=60)

    assert job.state == "succeeded"
    script = "touch x $TMPDIR/x; seq 99999"
    later = start_command(client, ["sh", "-ec", script], result="stdout", outputs=["x"], retries=0)
    assert later.wait(timeout=60).state == "succeeded"
    sandboxes = cluster.data_dir("e1") / "work"
    # the locked one is removed
    eventually(lambda: all(os.path.exists(sandbox / "tmp") for sandbox in sandboxes.glob("*/")))


def test_private_files_of_tasks_are_kept_and_removed(cluster: Cluster):
    client, data = cluster.client(), cluster.data_dir("e1")
    script = "umask 077; mkdir a b; echo kept >a/x; touch b/y; chmod 500 a b; head -c 2000000 /dev/zero"
    start_command(client, ["chmod", "500", ".."], outputs=[]).wait(timeout=60)
    job = start_command(client, ["sh", "-ec", script], result="stdout", outputs=["a"], retries=0)

    assert [len(result) for result in job.results()] == [2_000_000]
    assert [b"".join(file.read()) for file in client.job(job.id).files()] == [b"kept\n"]
    client.job(job.id).delete()
    eventually(lambda: not [*data.glob(f"*/{job.uid}"), *data.glob("work/*/c*")])


def test_tasks_die_with_their_executor(cluster: Cluster):
    (mark := cluster.directory / "pid").touch()
    mark.chmod(0o666)
    job = start_command(cluster.client(), ["sh", "-c", f"echo $$ >{mark}; exec sleep 600"])
    pid = int(eventually(lambda: mark.read_text()))

    cluster.kill("e1", signal.SIGKILL)

    eventually(lambda: not Path(f"/proc/{pid}").exists())
    job.cancel()
    cluster.restart("e1")
    assert start_command(cluster.client(), ["true"]).wait(timeout=60).state == "succeeded"


@pytest.mark.parametrize(
    ("user", "reason"),
    [
        ("missing", "sandbox.user = missing: there is no such user"),
        ("root", "sandbox.user = root: must be neither root"),
        ("nobody", "key-path = /etc/passwd: tasks run as nobody, who can read"),
    ],
)
def test_an_executor_does_not_start_if_its_key_is_not_protected(cluster: Cluster, user: str, reason: str):
    files = (f"--{kind}-path=/etc/passwd" for kind in ("ca", "cert", "key"))
    done = cluster.cli("executor", "--join=127.0.0.1:1", "--data-dir=other", f"--sandbox-user={user}", *files)
    assert reason in done.stderr
