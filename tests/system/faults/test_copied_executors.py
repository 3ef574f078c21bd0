"""An executor with a copy of another one's data directory neither ends its tasks nor runs them at the same time."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.work import marks
from tests.unit.sched.support import Cluster as Machine
from tiflow.errors import AlreadyExists

WORK = [Path(marks.__file__).parent]


@pytest.mark.parametrize("tls", [False, True])
def test_a_copy_is_refused_while_the_original_lives_and_waits_for_its_lease(new_cluster: Callable[..., Cluster], tls):
    cluster = new_cluster(masters=1, executors=1, tls=tls, executor_config={"drain-timeout": "1s"})
    client, file = cluster.client(), cluster.directory / "marks"
    start_command(client, ["true"]).wait()  # the report spool is not empty
    job = start_map(client, "marks:hold", [[str(file), 600]], path=WORK)
    eventually(lambda: marks.read(file))
    (original,) = client.admin.executors()
    shutil.copytree(cluster.data_dir("e1"), cluster.data_dir("e2"), ignore=shutil.ignore_patterns("work"))

    cluster.add_executor("e2")
    if tls:  # a copy has the certificate, too
        assert "belongs to executor e1" in (cluster.wait("e2") and cluster.log("e2"))
        own = ["--name=e1", "--cert-path=certificates/e1.pem", "--key-path=certificates/e1-key.pem"]
        cluster.patch("e2", f"import sys; sys.argv += {own}")
        cluster.restart("e2")

    assert cluster.wait("e2") != 0
    refusal = cluster.log("e2").splitlines()[-1]
    assert (original.address in refusal, refusal.count("127.0.0.1:")) == (True, 2), refusal
    assert {line["attempt"] for line in marks.read(file)} == {1}

    cluster.pause("e1")  # like a cut cable: its task runs until the lease ends
    cluster.restart("e2")

    eventually(lambda: sum(line["attempt"] == 2 for line in marks.read(file)) > 10, within_s=30)
    attempts = [line["attempt"] for line in marks.read(file)]
    assert attempts == sorted(attempts)
    cluster.kill("e1")
    job.cancel()


def test_the_same_address_does_not_prove_the_same_machine():
    machine = Machine()
    machine.join(location="here")
    machine.join(location="here")  # a restart
    with pytest.raises(AlreadyExists, match="or a copy of it"):
        machine.join(location="there")
