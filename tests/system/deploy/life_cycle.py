"""Three masters with default settings go through a bad year under a steady load, and an operator follows the docs.

One machine stays outside the cluster, and survives everything. It runs the S3 server, the receiver of the alerts, and
the customers. They start about two jobs per second, and note each job that the cluster has accepted.
"""

import json
import re
import time
from datetime import datetime

from tests.support.cluster import eventually
from tests.support.pythons import conda_environment
from tests.system.deploy.machines import WITHIN_S, Machine, Network
from tests.system.deploy.pager import Pager
from tests.system.deploy.steps import (
    copy_join_file,
    copy_software,
    finish_work,
    install,
    refusal,
    run_task,
    start_work,
    wait_for_cluster,
)
from tests.system.deploy.tools import REPOSITORY
from tests.system.docs.reader import blocks

DATA = "/var/lib/tiflow"
#: A backup needs 256 MiB to stay free. The disk counts as nearly full below 179 MiB, and as low below 64 MiB.
DISK_MIB, NEARLY_FULL_MIB = 512, 140
OLD_BACKUPS, NEW_BACKUPS = "s3://safe/old", "s3://safe/new"
CREATE_TOKEN = "tiflow token create web --role caller --project default --ttl never 2>/dev/null"
SHOP = """
import tiflow


@tiflow.task
def ship(order):
    return order
"""
CUSTOMERS = """
import time

import tiflow

ship = tiflow.connect().function("shop/ship")
while True:
    order = f"order-{time.time_ns()}"
    try:
        ship.options(id=order).start(order)
    except tiflow.errors.TiflowError as error:
        print(order, error, flush=True)
    else:
        with open("/marks/accepted", "a") as file:
            file.write(f"{order} {time.time()}\\n")
    time.sleep(0.5)
"""


class Site:
    """The steps of the scenario, in their order. Each step ends with a healthy cluster and no open alarm."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._outside = network.add()
        self._pager = Pager(self._outside)
        self._credentials = _start_store(self._outside)
        self._customers = Customers(self._outside)
        self._masters: list[Machine] = []
        self._saved_keys = ""  #: a tar archive, in base64
        self._first_backup = ""  #: the URL of a backup from before the rotation of the CA
        self._last_backup = ""

    def install(self) -> None:
        self._masters = first, *_ = [self._new_machine() for _ in range(3)]
        options = f"--masters {_addresses(self._masters)} --backup-to {OLD_BACKUPS}"
        first.write("/etc/tiflow/master.env", f"{self._credentials}-wrong")
        assert "cannot write backups" in refusal(first, options)
        first.write("/etc/tiflow/master.env", self._credentials)
        install(first, options)
        self._join_the_others()
        assert "start tiflow" not in install(first, f"--backup-to {OLD_BACKUPS}")
        assert "minioadmin" not in run_task(first, "default", "cat /etc/tiflow/master.env /proc/*/environ")
        self._saved_keys = first.shell("tar -C /root/tiflow-keys -c . | base64")

        first.shell(f"tiflow alert add {self._pager.url}")
        start_work(first)
        first.write("/marks/shop/shop.py", SHOP)
        first.write("/marks/shop/pyproject.toml", '[tool.tiflow]\napp = "shop"\nmodules = ["shop"]\n')
        first.shell("tiflow deploy shop")
        before_token_s = time.time()
        self._customers.use_token(first.shell(CREATE_TOKEN))
        self._customers.start(self._masters)
        self._first_backup = self._wait_for_backup(OLD_BACKUPS, after_s=before_token_s)
        self._check_calm()

    def fill_two_disks(self) -> None:
        """A follower's disk becomes nearly full. Before anyone frees space, the leader's disk fills completely."""
        leader = self._leader()
        follower = next(one for one in self._masters if one is not leader)
        free = f"$(df --output=avail -B1M {DATA} | tail -n 1)"
        follower.shell(f"fallocate --length $(({free} - {NEARLY_FULL_MIB}))MiB {DATA}/ballast")
        self._pager.wait_for(
            f"the disk of master {follower.address}:10240 is nearly full",
            f"the disk of executor {follower.address}-10241 is nearly full",
        )

        assert "No space left" in leader.attempt(f"cat /dev/zero >{DATA}/ballast")[1]
        self._pager.allow(f"the disk of executor {leader.address}-10241 is nearly full")
        self._pager.wait_for(
            f"the disk of master {leader.address}:10240 is",
            f"executor {leader.address}-10241 has a problem",
        )
        self._customers.wait_for_more()

        for machine in (follower, leader):
            machine.shell(f"rm {DATA}/ballast")
        self._check_calm()

    def replace_the_leader(self) -> None:
        new = self._new_machine()
        lost = self._leader()
        lost.cut_power()
        self._masters.remove(lost)
        self._pager.wait_for(f"master {lost.address}:10240 is down", _gone(lost))
        self._customers.wait_for_more()

        self._masters.append(new)
        self._bring_keys(new)
        assert "warning" not in install(new, f"--replace-master {_addresses(self._masters)}")
        assert "minioadmin" in new.shell("cat /etc/tiflow/master.env")
        new.shell("rm -r /root/tiflow-keys")
        self._acknowledge_loss([lost])
        self._customers.start(self._masters)
        self._check_calm()

    def rotate_the_ca(self) -> None:
        """Follow the six steps of "Rotate the CA" in the runbooks."""
        desk = self._masters[0]
        desk.shell(f"""
            mkdir old
            runuser -u tiflow-master -- tar -ch -C {DATA}/master/tls ca.pem ca-key.pem | tar -xo -C old
        """)
        self._rotate(desk, "--from old", "ca.pem", "ca-key.pem")

        old_token = self._customers.token
        self._customers.use_token(desk.shell(CREATE_TOKEN))
        self._customers.start(self._masters)
        assert "of web names the old CA" in desk.attempt("tiflow cert rotate new --finish")[1]
        before_revocation_s = time.time()
        desk.shell(f"tiflow token revoke {old_token.split('_')[1]}")
        self._rotate(desk, "--finish", "ca.pem")

        desk.shell("rm -r old")
        desk.shell(next(one.text for one in blocks(REPOSITORY / "docs/operate/backups.md") if "runuser" in one.text))
        self._saved_keys = desk.shell("tar -C saved-keys -c . | base64")
        self._last_backup = self._wait_for_backup(OLD_BACKUPS, after_s=before_revocation_s)
        self._check_calm()

    def lose_all_machines(self) -> None:
        """Nothing is announced, because no leader is left."""
        self._customers.stop()
        self._customers.check_jobs(self._masters[0])
        self._customers.start(self._masters)
        for machine in self._masters:
            machine.cut_power()
        self._customers.stop()
        self._customers.forget_jobs(after_s=_time_of(self._last_backup))

    def restore(self) -> None:
        """Follow "Restore a backup" in the runbooks, with only the bucket, its credentials and the newest keys."""
        lost = self._masters
        self._masters = first, *others = [self._new_machine() for _ in range(3)]
        self._bring_keys(first)
        first.write("/etc/tiflow/master.env", self._credentials)
        self._pager.allow(*map(_gone, lost), "no executor is alive", f"master {others[-1].address}:10240 is down")
        report = install(first, f"--single --restore {OLD_BACKUPS} --backup-to {NEW_BACKUPS}")
        assert "tiflow token create web" not in report
        self._rehearse_with_first_backup(first)
        install(first, f"--masters {_addresses(self._masters)}")
        self._join_the_others()
        self._customers.start(self._masters)
        finish_work(others[0])
        self._wait_for_backup(NEW_BACKUPS, after_s=0)
        self._pager.wait_for(*map(_gone, lost))
        self._acknowledge_loss(lost)
        self._check_calm()
        self._customers.stop()
        self._customers.check_jobs(first)

    def _rehearse_with_first_backup(self, machine: Machine) -> None:
        """The newest keys also open a backup from before the rotation, but the token in that backup is void."""
        report = machine.shell(f"""
            env $(cat /etc/tiflow/master.env) tiflow cluster restore {self._first_backup} \\
                --keys /root/tiflow-keys --data-dir /root/rehearsal --advertise-addr {machine.address}:10240
        """)
        assert "tiflow token create web" in report

    def _new_machine(self) -> Machine:
        machine = self._network.add()
        machine.shell(f"mkdir {DATA}; mount -t tmpfs -o size={DISK_MIB}M,mode=755 tmpfs {DATA}")
        copy_software(machine, "this")
        return machine

    def _join_the_others(self) -> None:
        first, *others = self._masters
        for machine in others:
            copy_join_file(first, machine)
            assert "warning" not in install(machine, "--join tiflow-join.tar")
        wait_for_cluster(first, masters=3, executors=3)

    def _bring_keys(self, machine: Machine) -> None:
        machine.shell("mkdir -m 700 /root/tiflow-keys; base64 -d | tar -C /root/tiflow-keys -x", self._saved_keys)

    def _leader(self) -> Machine:
        masters = json.loads(self._masters[0].shell("tiflow raft status --json 2>/dev/null"))["masters"]
        (address,) = (one["address"] for one in masters if one["role"] == "leader")
        return next(one for one in self._masters if address == f"{one.address}:10240")

    def _acknowledge_loss(self, machines: list[Machine]) -> None:
        """Tell the cluster that the executors of these machines will not return."""
        for machine in machines:
            self._masters[0].shell(f"tiflow acknowledge --executor {machine.address}-10241")

    def _rotate(self, desk: Machine, options: str, *files: str) -> None:
        """Run `tiflow cert rotate`, and copy the files to all masters while the command waits for them."""
        desk.shell(f"""
            rm -f exit-code
            touch rotation
            systemd-run --same-dir -E HOME=/root \\
                sh -c 'tiflow cert rotate new {options} >rotation 2>&1; echo $? >exit-code'
        """)
        output, exit_code = desk.marks / "rotation", desk.marks / "exit-code"
        eventually(lambda: "waiting:" in output.read_text() or exit_code.exists(), WITHIN_S)
        assert not exit_code.exists(), output.read_text()
        for machine in self._masters:
            for name in files:
                content = desk.shell(f"cat new/{name}")
                machine.shell(f"runuser -u tiflow-master -- dd of={DATA}/master/tls/{name}", content)
        assert eventually(exit_code.read_text, WITHIN_S, retry=(FileNotFoundError,)) == "0\n", output.read_text()
        print(output.read_text())

    def _wait_for_backup(self, destination: str, *, after_s: float) -> str:
        """Return the URL of the first complete backup that the cluster makes by itself after this time."""

        def find() -> str | None:
            status = self._masters[0].attempt("tiflow status -o wide")[1]
            urls = re.findall(rf"{destination}/tiflow-[\w-]+\.backup", status)
            return next((url for url in urls if _time_of(url) > after_s), None)

        url = eventually(find, WITHIN_S, every_s=5)
        assert url is not None
        return url

    def _check_calm(self) -> None:
        self._pager.wait_for_ends()
        self._customers.wait_for_more()
        wait_for_cluster(self._masters[0], masters=3, executors=3)
        alerts = json.loads(self._masters[0].attempt("tiflow status --json 2>/dev/null")[1])["alerts"]
        assert [one["text"] for one in alerts if one["level"] != "info"] == []


class Customers:
    """The load. Every job that the cluster has accepted must succeed."""

    def __init__(self, machine: Machine) -> None:
        self.token = ""
        self._machine = machine
        self._file = machine.marks / "accepted"
        self._file.touch()
        copy_software(machine, "this")
        machine.shell("/shared/this/install.sh")
        machine.write("/marks/customers.py", CUSTOMERS)

    def use_token(self, token: str) -> None:
        """Use this token from the next `start` on."""
        self.token = token
        self._machine.shell("install -m 600 /dev/stdin /etc/web.token", token)

    def start(self, masters: list[Machine]) -> None:
        """Start or restart the load, and wait until the cluster accepts it."""
        self.stop()
        addresses = ",".join(f"{one.address}:10240" for one in masters)
        self._machine.shell(f"""
            systemd-run --unit=customers -E TIFLOW_MASTER_ADDRS={addresses} -E TIFLOW_TOKEN_FILE=/etc/web.token \\
                -E HOME=/root /opt/tiflow/current/bin/python /marks/customers.py
        """)
        self.wait_for_more()

    def stop(self) -> None:
        self._machine.shell("! systemctl is-active customers || systemctl stop customers")

    def wait_for_more(self) -> None:
        wanted = len(self._accepted()) + 5
        eventually(lambda: len(self._accepted()) >= wanted, WITHIN_S, every_s=1)

    def forget_jobs(self, *, after_s: float) -> None:
        """Accept the loss of the jobs that were accepted after this time."""
        kept = [f"{job} {at_s}\n" for job, at_s in self._accepted().items() if at_s < after_s]
        self._file.write_text("".join(kept))

    def check_jobs(self, master: Machine) -> None:
        unfinished = "tiflow job list --quiet --function shop/ship --state waiting,running,retrying,paused"
        eventually(lambda: not master.shell(unfinished), WITHIN_S, every_s=1)
        succeeded = master.shell("tiflow job list --quiet --function shop/ship --state succeeded --limit 0").split()
        accepted = self._accepted()
        print(f"{len(accepted)} jobs were accepted, and {len(succeeded)} have succeeded")
        assert accepted.keys() - succeeded == set()

    def _accepted(self) -> dict[str, float]:
        """Return the time at which each job was accepted, by its id."""
        return {job: float(at_s) for job, at_s in re.findall(r"(\S+) (\S+)\n", self._file.read_text())}


def _start_store(machine: Machine) -> str:
    """Start an S3 server with the bucket `safe`, and return the lines for master.env."""
    minio = conda_environment("3.12", "minio-server", client=False)
    machine.shell(f"""
        mkdir -p /srv/s3/safe
        systemd-run -E HOME=/root -E MINIO_UPDATE=off {minio}/bin/minio server /srv/s3
    """)
    url = f"http://{machine.address}:9000"
    eventually(lambda: machine.attempt(f"curl -f {url}/minio/health/cluster")[0] == 0, WITHIN_S, every_s=1)
    return f"AWS_ENDPOINT_URL={url}\nAWS_ACCESS_KEY_ID=minioadmin\nAWS_SECRET_ACCESS_KEY=minioadmin"


def _addresses(machines: list[Machine]) -> str:
    return ",".join(one.address for one in machines)


def _gone(machine: Machine) -> str:
    return f"executor {machine.address}-10241 is gone"


def _time_of(backup: str) -> float:
    """Return the time at which a scheduled backup began, rounded down to a second."""
    return datetime.fromisoformat(backup.removesuffix(".backup").rpartition("-")[2]).timestamp()
