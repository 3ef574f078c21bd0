"""Runs install.sh on machines with a real systemd: `make test-all ONLY=systemd`. Add `ARGS=-s` to see its output.

The machines use /usr/bin/python3, whichever Python runs the tests.
"""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.metadata import version
from itertools import permutations
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.system.deploy import mixed_pythons
from tests.system.deploy.bundles import build_bundle, call, copy_checkout, download_wheels, lock_of
from tests.system.deploy.django_app import DATA_DIR, Deployment, check_django_app
from tests.system.deploy.life_cycle import Site
from tests.system.deploy.machines import WITHIN_S, Machine, Network
from tests.system.deploy.shop import Shop, gather_software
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
from tests.system.deploy.traffic import Traffic
from tests.system.docs.reader import blocks
from tests.system.upgrade.releases import PREVIOUS, RELEASES
from tiflow import __version__

pytestmark = pytest.mark.tier(3)

LAST_WITH_ONE_USER = "0.3.0"  #: it runs the tasks of all projects as the same Unix user
NEXT = f"{__version__}+next"
MASTERS = "10.0.0.10,10.0.0.11,10.0.0.12"
UP_TO_DATE = "This machine is up to date."
#: what a repeated command must not change
FINGERPRINT = """
    systemctl show --property MainPID tiflow-master tiflow-executor
    find /etc/tiflow /usr/local/lib/systemd /opt/tiflow/current /root/.config/tiflow -printf '%p %T@\\n' 2>&1 || true
"""
#: takes the place of the database
PSYCOPG = """
import contextlib, pathlib, types

def connect(url):
    def execute(statement, values):
        pathlib.Path("/marks/executed").write_text(f"{url} {values}")
    return contextlib.nullcontext(types.SimpleNamespace(execute=execute))
"""
#: takes the place of the chat
RECEIVER = """
import http.server, pathlib

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        pathlib.Path("/marks/alert").write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()

http.server.HTTPServer(("127.0.0.1", 8001), Handler).serve_forever()
"""
#: Debian without python3-venv, and an apt-get that brings it back
BARE_DEBIAN = """
    module=$(python3 -c 'import ensurepip; print(ensurepip.__path__[0])')
    mv $module /root/ensurepip
    echo '#!/bin/sh' >/usr/bin/apt-get
    echo 'case "$*" in *"install -y python3-venv") mv /root/ensurepip' $module '; esac' >>/usr/bin/apt-get
"""
REUSABLE_TOKEN = """
    tiflow token create --offline | install -m 0600 -o tiflow-master /dev/stdin /etc/tiflow/batch.token
    sed -i '1i security.tokens = [{ name = "batch-*", role = "join", file = "/etc/tiflow/batch.token" }]' \\
        /etc/tiflow/master.toml
    systemctl restart tiflow-master
"""
READ_CA_KEY = "cat /root/tiflow-keys/tls/ca-key.pem"
#: makes the executor's certificate 40 days older
EXPIRE = """
import datetime, pathlib, sys
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

path = pathlib.Path("/var/lib/tiflow/executor/tls/executor.pem")
old = x509.load_pem_x509_certificate(path.read_bytes())
times = [time - datetime.timedelta(40) for time in (old.not_valid_before_utc, old.not_valid_after_utc)]
builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *times, list(old.extensions))
new = builder.sign(serialization.load_pem_private_key(sys.argv[1].encode(), None), hashes.SHA256())
path.write_bytes(new.public_bytes(serialization.Encoding.PEM))
"""
#: starts a service, and occupies its port until systemd has started it again
HOLD_PORT = """
import socket, subprocess, sys, time

with socket.create_server(("", int(sys.argv[2]))):
    subprocess.run(["systemctl", "start", sys.argv[1]], check=True)
    while True:
        shown = subprocess.check_output(["systemctl", "show", sys.argv[1]], text=True)
        assert "ActiveState=failed" not in shown
        if "SubState=auto-restart" in shown:
            break
        time.sleep(0.1)
"""
#: other services of a machine, by their names
NEIGHBOURS = {
    "database": "[Service]\nExecStartPre=sleep 5\nExecStart=sleep infinity",
    "web": "[Unit]\nAfter=tiflow-executor.service\n[Service]\nExecStart=sleep infinity",
    "stuck": "[Service]\nType=oneshot\nExecStart=sleep infinity",
    "cloud-final": "[Service]\nType=oneshot\nUser=root\nExecStart=/shared/this/install.sh --single\n"
    "ExecStart=touch /marks/installed",
}
#: starts the services that let users log in
LOGINS = """
    cd /lib/systemd/system
    cp dbus.{socket,service} {polkit,systemd-logind,user@,user-runtime-dir@}.service /etc/systemd/system
    systemctl daemon-reload
    systemctl start dbus polkit systemd-logind
"""
#: Each call waits for a second call, so two workers run. Forks have not imported the module themselves.
FORKED_APP = """
import os, pathlib, tempfile, time

import tiflow

IMPORTER = os.getpid()


@tiflow.task(timeout=120)
def meet():
    place = pathlib.Path(tempfile.gettempdir())
    (place / f"worker-{os.getpid()}").touch()
    while len(list(place.glob("worker-*"))) < 2:
        time.sleep(0.05)
    (pathlib.Path.home() / "own").touch()
    return f"uid={os.getuid()} forked={os.getpid() != IMPORTER}"
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The bundles `one-user`, `previous`, `this` and `next`, and a `checkout`."""
    top = tmp_path_factory.mktemp("shared")
    top.chmod(0o755)
    wheels = download_wheels(top / "wheels", "-r", REPOSITORY / "requirements.lock")
    more = (f"{name}=={version(name)}" for name in ("hatchling", "fastapi", "uvicorn", "psycopg", "psycopg-binary"))
    download_wheels(top / "more-wheels", *more)
    for name, release in ("previous", PREVIOUS), ("one-user", LAST_WITH_ONE_USER):
        source = top / f"{name}-source"
        source.mkdir()
        call("git", "-C", REPOSITORY, "archive", f"--output={source}.tar", RELEASES[release])
        call("tar", "-C", source, "-xf", f"{source}.tar")
        build_bundle(source, wheels, top / name)
    build_bundle(copy_checkout(top / "checkout", __version__), wheels, top / "this")
    build_bundle(copy_checkout(top / "next-source", NEXT), wheels, top / "next")
    (top / "checkout/requirements.lock").write_text(lock_of(wheels))
    yield top
    shutil.rmtree(top)


@pytest.fixture
def network(tmp_path: Path, shared: Path) -> Iterator[Network]:
    with ExitStack() as stack:
        network = Network(tmp_path, shared, stack)
        yield network
        for machine in network.machines:
            if machine.is_on:
                (machine.marks / "journal").write_text(machine.shell("journalctl"))


def repeat(machine: Machine, options: str, source: str = "this") -> None:
    before = machine.shell(FINGERPRINT)
    assert UP_TO_DATE in install(machine, options, source)
    assert machine.shell(FINGERPRINT) == before


def copy_keys(first: Machine, other: Machine) -> None:
    other.shell("base64 -d | tar -C /root -x", first.shell("tar -C /root -c tiflow-keys | base64"))


def wipe(machine: Machine) -> None:
    machine.shell("systemctl disable --now tiflow-executor tiflow-master; rm -r /etc/tiflow /var/lib/tiflow")


def check_order(machine: Machine, first: str, second: str) -> None:
    """Check the order of two events, such as "Stopped database". Only the latest occurrence of each event counts."""
    entries = map(json.loads, machine.shell("journalctl --boot --reverse --output=json _PID=1").splitlines())
    events = [f"{entry['MESSAGE'].split()[0]} {entry.get('UNIT', '').removesuffix('.service')}" for entry in entries]
    assert events.index(first) > events.index(second), events[::-1]


def blobs_on(*machines: Machine) -> set[str]:
    listings = (machine.attempt("find /var/lib/tiflow -path '*/blobs/*' -type f")[1] for machine in machines)
    return set(re.findall(r"(?m)/([0-9a-f]{64})$", "".join(listings)))


def wait_for_copies(network: Network, *, without: Machine) -> None:
    """The cluster survives the loss of another machine only once it has repaired the previous loss."""
    others = [machine for machine in network.machines if machine is not without]
    eventually(lambda: blobs_on(without) <= blobs_on(*others), WITHIN_S)


def wait_for_executor(machine: Machine, release: str) -> None:
    """Wait until `tiflow executor list` shows this machine's executor as alive, and with this release."""

    def is_back() -> bool:
        listed = json.loads(machine.shell("tiflow executor list --json 2>/dev/null"))
        states = [(one["state"], one["version"]) for one in listed if one["name"] == f"{machine.address}-10241"]
        return ("alive", release) in states

    eventually(is_back, WITHIN_S)


def wait_for_no_lag(machine: Machine) -> None:
    """Wait until `tiflow raft status` shows a LAG of 0 for both followers."""

    def find_lags() -> list[int]:
        code, output = machine.attempt("tiflow raft status --json 2>/dev/null")
        if code != 0:
            return []
        leaders = [one for one in json.loads(output)["masters"] if one["role"] == "leader"]
        return [peer["lag"] for leader in leaders for peer in leader["peers"]]

    eventually(lambda: find_lags() == [0, 0], WITHIN_S)


def check_secrets_are_private(machine: Machine) -> None:
    places = "/etc/tiflow /etc/shop.token /var/lib/tiflow /var/backups/tiflow /root/tiflow-* /root/.config/tiflow"
    machine.shell("chmod 755 /root")
    search = f"grep -rlsE 'PRIVATE KEY|t[fj]_[0-9a-f]{{12}}_' {places}"
    assert "admin-token" in machine.attempt(search)[1]
    for user in ("nobody", "tiflow-task"):
        assert machine.attempt(f"runuser -u {user} -- {search}")[1] == ""
    assert not re.search(r"\bt[fj]_\w{12}_\w{43}", machine.shell("journalctl"))


def new_server(network: Network, source: str = "this") -> Machine:
    machine = network.add()
    copy_software(machine, source)
    install(machine, "--single", source)
    return machine


def test_the_page_takes_an_app_from_a_bare_machine_to_production(network: Network):
    machine = network.add()
    machine.shell(BARE_DEBIAN)
    machine.shell(f"tar -czf tiflow-1-linux-amd64.tar.gz -C /shared --transform=s,^this,tiflow-{__version__}, this")
    machine.write("/srv/shop/psycopg.py", PSYCOPG)
    machine.write("/marks/receiver.py", RECEIVER)
    machine.shell("systemd-run python3 /marks/receiver.py")
    assert "apt-get install python3-venv" in refusal(machine, "--single --dry-run")

    for block in blocks(REPOSITORY / "docs/start/one-server.md"):
        if block.kind != "shell":
            machine.write(re.findall(r"Save this as `(\S+)`", block.introduction)[0], block.text)
            continue
        script = re.sub(r"slack://[^']+", "json://127.0.0.1:8001", block.text)
        script = re.sub(r"scp (.*) backup-host:", r"mkdir elsewhere; cp \1 elsewhere", script)
        print(script, machine.shell(script, stdin="postgresql://shop:hunter2@db/shop"))

    def ship(order: int) -> None:
        url = f"http://127.0.0.1:8000/orders/{order}/ship"
        eventually(lambda: f"ship-{order}" in machine.attempt(f"curl -s -X POST {url}")[1], WITHIN_S)
        machine.shell(f"tiflow job wait ship-{order}")
        assert (machine.marks / "executed").read_text() == f"postgresql://shop:hunter2@db/shop [{order}]"

    ship(1)
    assert machine.attempt("/opt/tiflow/current/bin/python -c 'import fastapi'")[0] == 1
    assert (machine.marks / "alert").exists()
    assert machine.attempt("tiflow --token-file /etc/shop.token job run -- true")[0] == 9
    assert "<html" in machine.shell("curl -s --cacert /root/tiflow-keys/tls/ca.pem https://10.0.0.10:10250/")
    machine.shell(next(one.text for one in blocks(REPOSITORY / "docs/operate/backups.md") if "runuser" in one.text))
    machine.shell(
        "tar -xof backups.tar -C elsewhere; tiflow cluster backup --verify elsewhere/tiflow --keys saved-keys"
    )
    machine.shell("tiflow cluster backup now.backup")
    machine.shell("tiflow cluster backup --verify now.backup --keys elsewhere/tiflow-keys")
    check_secrets_are_private(machine)
    machine.reboot()
    ship(2)


def test_one_server_is_installed_rebooted_and_upgraded(network: Network):
    machine, laptop = network.add(), network.add()
    # The machine also sees the files of its host, where other programs change /var/tmp.
    files = "find /etc /opt /usr/local/{bin,lib/systemd} /var/{lib/tiflow,tmp/tiflow-install-*} -maxdepth 2 || true"
    before = machine.shell(files)
    planned = install(machine, "--single --dry-run")
    assert machine.shell(files) == before

    copy_software(machine, "this")
    output = install(machine, "--single")
    assert re.findall(r"(?m)^  \w.*", planned) == re.findall(r"(?m)^  \w.*", output.partition("is running")[0])
    assert "https://10.0.0.10:10250/" in output
    token = machine.shell(re.findall(r"here: +(tiflow token .*)", output)[0])
    copy_software(laptop, "this")
    laptop.shell("/shared/this/install.sh; ln -s /opt/tiflow/current/bin/tiflow /usr/local/bin")
    assert laptop.attempt("tiflow job list --master-addrs 10.0.0.10:10240")[0] != 0
    laptop.shell(re.findall(r"there: +(.*)", output)[0], stdin=token)
    assert "tiflow-task" in laptop.shell("tiflow job run -- id -un")
    assert "https://10.0.0.10:10250/" in laptop.shell("tiflow ui --no-browser")
    for private in ("/var/lib/tiflow/master", "/var/backups/tiflow"):
        assert "denied" in laptop.attempt(f"tiflow job run -- ls {private}")[1]

    machine.shell("sed -i '1i slots = 2' /etc/tiflow/executor.toml")
    repeat(machine, "--single")
    start_work(machine)
    machine.cut_power()
    machine.boot()
    wait_for_cluster(machine, masters=1, executors=1)

    machine.shell("sed -i '1i colour = 2' /etc/tiflow/master.toml")
    before = machine.shell(FINGERPRINT)
    assert "colour" in refusal(machine, "--single", "next")
    assert machine.shell(FINGERPRINT) == before, "a refused version must not become current"
    machine.shell("sed -i 1d /etc/tiflow/master.toml")
    install(machine, "--single", "next")
    wait_for_cluster(machine, masters=1, executors=1, release=NEXT)
    assert machine.shell("head -n 1 /etc/tiflow/executor.toml") == "slots = 2\n"

    machine.shell("tiflow cluster backup last.backup")
    wipe(machine)
    where = "--data-dir /var/lib/tiflow/master --advertise-addr 10.0.0.10:10240"
    machine.shell(f"tiflow cluster restore last.backup --keys /root/tiflow-keys {where}")
    install(machine, "--single", "next")
    machine.shell("sed -i '1i slots = 2' /etc/tiflow/executor.toml; systemctl restart tiflow-executor")
    finish_work(machine)

    check_django_app(
        Deployment(
            marks=machine.marks,
            on_client=machine.shell,
            on_executor=machine.shell,
            list_data=lambda: machine.shell(f"cd {DATA_DIR} && find -ignore_readdir_race"),
            restart_executor=lambda: machine.shell("systemctl restart tiflow-executor"),
            has_cgroups="memory" in machine.shell("cat /sys/fs/cgroup/cgroup.controllers").split(),
        )
    )


def test_a_celery_app_loses_no_task_on_an_ordinary_day(network: Network, shared: Path):
    gather_software(shared)
    server, newcomer = network.add(), network.add()
    for machine in (server, newcomer):
        copy_software(machine, "this")
    install(server, "--single")
    shop = Shop(server)
    shop.install()
    shop.deploy("first")
    shop.open()

    with shop.during("a restart of the master"):
        server.shell("systemctl stop tiflow-master")
        shop.wait_for("requested", more=2)
        server.shell("systemctl start tiflow-master")
    with shop.during("a restart of the executor"):
        server.shell("systemctl restart tiflow-executor")
    with shop.during("a deploy"):
        shop.deploy("second")
    assert shop.newest_release() == "second"
    with shop.during("a rollback"):
        server.shell("tiflow app rollback shop")
    assert shop.newest_release() == "first"
    with shop.during("a new executor without the app's environment"):
        token = server.shell("tiflow token create newcomer --role executor")
        install(newcomer, "--executor 10.0.0.10", stdin=token)
        shop.wait_for("returned", more=5)
    wait_for_cluster(server, masters=1, executors=2)
    refused_before_reboot = shop.orders("raised")
    with shop.during("a reboot"):
        server.reboot()
    shop.close()

    problems = shop.find_problems() + [shop.describe(order, "delay raised") for order in refused_before_reboot]
    assert not problems, "\n".join(problems)


def test_the_device_files_of_gpus_are_created_as_root(network: Network):
    machine = network.add()
    copy_software(machine, "this")
    # The real programs load a kernel module and call mknod; see nvidia-modprobe(1).
    for name in ("nvidia-smi", "nvidia-modprobe"):
        privileges = "$(id -u) $(grep NoNewPrivs /proc/self/status) $(grep Seccomp: /proc/self/status)"
        machine.write(f"/usr/local/bin/{name}", f"#!/bin/sh\necho {name} $* {privileges} >>/marks/nvidia\n")
    machine.shell("chmod 755 /usr/local/bin/nvidia-*; /shared/this/install.sh --single")

    of_root = " ".join(machine.shell(f"echo {privileges}").split())
    assert (machine.marks / "nvidia").read_text().splitlines()[:2] == [
        f"nvidia-smi --list-gpus {of_root}",
        f"nvidia-modprobe -u -c=0 {of_root}",
    ]


def test_the_executor_starts_last_and_stops_first_even_if_the_boot_hangs(network: Network):
    machine = network.add()
    copy_software(machine, "this")
    for name, text in NEIGHBOURS.items():
        machine.write(f"/etc/systemd/system/{name}.service", f"{text}\n[Install]\nWantedBy=multi-user.target\n")
    machine.shell("systemctl enable database web cloud-final")
    machine.reboot()
    eventually((machine.marks / "installed").exists, WITHIN_S)

    def check_order_of_stops() -> None:
        machine.shell("tiflow job run --detach -- sh -c 'touch /marks/began; sleep 3; rm /marks/began'")
        eventually((machine.marks / "began").exists, WITHIN_S)
        machine.shell("systemctl start shutdown.target")
        assert not (machine.marks / "began").exists()
        for service in ("database", "tiflow-master"):
            check_order(machine, "Stopped tiflow-executor", f"Stopping {service}")
        machine.cut_power()

    before = machine.shell(FINGERPRINT)
    machine.shell("systemctl try-restart tiflow-shutdown; systemctl disable cloud-final; systemctl enable stuck")
    assert machine.shell(FINGERPRINT) == before, "only a shutdown of the machine stops the executor"
    check_order_of_stops()

    machine.boot()
    wait_for_cluster(machine, masters=1, executors=1)
    machine.shell("systemctl start web database; ! systemctl is-active multi-user.target")
    assert "ordering cycle" not in machine.shell("journalctl")
    check_order(machine, "Started database", "Started tiflow-executor")
    check_order_of_stops()


def test_three_masters_and_an_executor_are_installed_and_rebooted(network: Network):
    first, second, third, fourth = (network.add() for _ in range(4))
    join, add_executor = "--join tiflow-join.tar", f"--executor {MASTERS}"
    for machine in (first, second, third):
        copy_software(machine, "this")
    install(first, f"--masters {MASTERS}")
    first.shell("systemctl stop tiflow-executor")  # as if the command was interrupted before its last steps
    assert "add the other masters" in install(first, f"--masters {MASTERS}")
    copy_join_file(first, second)
    copy_join_file(first, third)
    first.cut_power()
    assert "no other master answers" in refusal(second, join)
    first.boot()
    install(second, join)
    install(third, join)

    token = second.shell("tiflow token create e3 --role executor")
    wrong = re.sub(r"^tj_\w{12}", "tj_000000000000", token)
    code, output = fourth.attempt(f"/shared/checkout/deployments/engine/install.sh {add_executor}", wrong)
    print(output)
    assert (code, "the token is wrong" in output) == (1, True)
    install(fourth, add_executor, "checkout/deployments/engine", stdin=token)
    wait_for_cluster(third, masters=3, executors=4)
    start_work(third)
    check_secrets_are_private(first)
    check_secrets_are_private(second)

    repeat(first, f"--masters {MASTERS}")
    repeat(second, "--join deleted.tar")
    repeat(fourth, add_executor, "checkout/deployments/engine")
    for machine in network.machines:
        machine.reboot()
    wait_for_cluster(first, masters=3, executors=4)

    # the backup in the join file is now an old copy, which a master that has lost its disk must not restore
    wait_for_copies(network, without=second)
    second.shell("systemctl stop tiflow-master; rm -r /var/lib/tiflow/master")
    install(second, join)
    identity = json.loads(second.shell("cat /var/lib/tiflow/master/raft/identity.json"))
    assert identity["term_floor"] > 0, "only a master that began empty refuses to vote in earlier terms"
    wait_for_cluster(second, masters=3, executors=4)

    # a new machine takes the place of the third
    wait_for_copies(network, without=third)
    wipe(third)
    copy_keys(first, third)
    install(third, f"--replace-master {MASTERS}")
    wait_for_cluster(third, masters=3, executors=4)
    wait_for_copies(network, without=first)
    first.cut_power()
    finish_work(second)


def test_one_command_replaces_a_master_at_a_new_address(network: Network):
    first, second, lost, new = (network.add() for _ in range(4))
    for machine in network.machines:
        copy_software(machine, "this")
    install(first, f"--masters {MASTERS}")
    for machine in (second, lost):
        copy_join_file(first, machine)
        install(machine, "--join tiflow-join.tar")
    second.write("/etc/tiflow/master.env", "AWS_SECRET_ACCESS_KEY='a\"b'\n")
    second.shell(REUSABLE_TOKEN)
    wait_for_cluster(first, masters=3, executors=3)
    start_work(first)
    copy_keys(first, new)
    replace = "--replace-master 10.0.0.10,10.0.0.11,10.0.0.13"

    assert "is still running" in refusal(new, replace)
    wait_for_copies(network, without=lost)
    lost.cut_power()
    first.shell("systemctl stop tiflow-master")
    assert "A majority of the masters is lost" in refusal(new, replace)
    new.shell("test ! -e /etc/tiflow")
    first.shell("systemctl start tiflow-master")
    wait_for_cluster(first, masters=2, executors=2)
    first.shell("tiflow job run --detach --id once --set at-most-once=true -- sleep infinity")

    # the power fails when only one of the masters lists the new address
    new.shell(f"systemd-run --setenv=HOME=/root /shared/this/install.sh {replace}")
    eventually(lambda: "10.0.0.13" in first.shell("cat /etc/tiflow/master.toml"), WITHIN_S)
    new.cut_power()
    new.boot()
    wait_for_cluster(first, masters=2, executors=2)
    install(new, replace)
    wait_for_cluster(new, masters=3, executors=3)
    assert json.loads(new.shell("cat /var/lib/tiflow/master/raft/identity.json"))["term_floor"] > 0
    assert json.loads(new.shell("tiflow job get once --json"))["state"] == "running"
    for machine in (first, second, new):
        text = machine.shell("cat /etc/tiflow/*.toml /root/.config/tiflow/config.toml")
        assert ("10.0.0.12" in text, "[backup]" in text) == (False, True)
    assert 'KEY=a"b' in new.shell("cat /proc/$(systemctl show --value -p MainPID tiflow-master)/environ")
    before = new.shell(FINGERPRINT)
    install(new, replace)
    assert new.shell(FINGERPRINT) == before

    lost.boot()
    eventually(lambda: "was replaced" in lost.shell("journalctl -u tiflow-master"), WITHIN_S)
    wait_for_copies(network, without=first)
    first.cut_power()
    finish_work(new)


def test_executors_come_and_go_and_a_server_is_repaired_and_uninstalled(network: Network):
    server, other = new_server(network), network.add()
    start_work(server)
    server.shell(f"{REUSABLE_TOKEN}systemctl restart tiflow-executor")
    wait_for_cluster(server, masters=1, executors=1)
    copy_software(other, "this")
    other.write("/root/ca.pem", server.shell("cat /root/tiflow-keys/tls/ca.pem"))
    join = "--executor 10.0.0.10"
    install(other, f"{join} --name batch-1 --ca-path /root/ca.pem", stdin=server.shell("cat /etc/tiflow/batch.token"))
    repeat(other, join)

    for machine in (other, server):
        machine.shell("systemctl stop tiflow-executor")
        machine.shell("/opt/tiflow/current/bin/python - " + shlex.quote(server.shell(READ_CA_KEY)), EXPIRE)
    server.shell("tiflow token revoke --certificates batch-1")  # the cluster has not forgotten the executor yet
    install(other, join, stdin=server.shell("tiflow token create batch-1 --role executor"))
    assert "executor_joined" in other.shell("journalctl -u tiflow-executor").rpartition("Stopped")[2]

    server.shell("cd /opt/tiflow/current/lib; mv python3.* python3.0")
    assert "restart tiflow-master" in install(server, "--upgrade")
    wait_for_cluster(server, masters=1, executors=2)

    print(server.shell("/opt/tiflow/current/install.sh uninstall"))
    assert "tiflow" not in server.shell("ps -eo user:20; ls -R /usr/local/bin /usr/local/lib/systemd /etc/systemd")
    copy_software(server, "this")
    install(server, "--single")
    finish_work(server)
    install(server, "uninstall --delete-data")
    assert server.shell("find /etc/tiflow /var/lib/tiflow /var/lib/tiflow-task -mindepth 1") == ""


def test_an_executor_is_bound_only_without_a_master_and_services_wait_for_their_ports(network: Network):
    server, other = new_server(network), network.add()
    copy_software(other, "this")
    server.shell("tiflow project set research")
    token = server.shell("tiflow token create gpu --role executor --project research 2>/dev/null")
    code, output = server.attempt("/shared/this/install.sh --executor 10.0.0.10", token)
    assert (code, "is bound to research" in output) == (1, True), output
    assert "is bound to research" in install(other, "--executor 10.0.0.10", stdin=token)
    assert "run the master on another machine" in refusal(other, "--single")
    assert "cloud role" in refusal(server, "--backup-to s3://bucket/tiflow")
    assert server.shell("systemctl show --property SocketBindDeny tiflow-executor").count("tcp") == 3

    for service, port in ("tiflow-master", 10240), ("tiflow-master", 10250), ("tiflow-executor", 10241):
        server.shell(f"systemctl stop {service}; python3 - {service} {port}", HOLD_PORT)
        wait_for_cluster(server, masters=1, executors=2)


def test_uninstall_asks_before_it_takes_the_majority_from_other_masters(network: Network):
    machines = first, second, third = [network.add() for _ in range(3)]
    for machine in machines:
        copy_software(machine, "this")
    install(first, f"--masters {MASTERS}")
    for machine in (second, third):
        copy_join_file(first, machine)
        install(machine, "--join tiflow-join.tar")
    wait_for_cluster(first, masters=3, executors=3)
    start_work(first)
    in_terminal = "script --quiet --return --command '/opt/tiflow/current/install.sh uninstall' /dev/null"

    def check_uninstalled(machine: Machine, output: str) -> None:
        assert "tiflow is uninstalled" in output
        assert "tiflow" not in machine.shell("ps -eo user:20; ls -R /usr/local/lib/systemd /etc/systemd")

    def install_again(machine: Machine) -> None:
        copy_software(machine, "this")
        install(machine, f"--masters {MASTERS}")

    check_uninstalled(third, install(third, "uninstall"))  # the two others have a majority
    wait_for_cluster(first, masters=2, executors=2)

    for machine in (first, second):  # the leader and a follower
        before = machine.shell(FINGERPRINT)
        for options in ("uninstall", "uninstall --delete-data"):
            assert re.search(r"(?s)no majority.*add --yes", refusal(machine, options))
        code, output = machine.attempt(in_terminal, stdin="\n")
        assert (code, "anyway? [y/N]" in output, "not confirmed" in output) == (1, True, True), output
        assert machine.shell(FINGERPRINT) == before
    first.shell("mv /var/lib/tiflow/master/admin-token /root")
    assert re.search(r"(?s)Cannot tell.*add --yes", refusal(first, "uninstall"))
    first.shell("mv /root/admin-token /var/lib/tiflow/master; tiflow job run -- true")

    output = second.shell(in_terminal, stdin="y\n")
    assert "anyway? [y/N]" in output
    check_uninstalled(second, output)
    install_again(second)
    wait_for_cluster(first, masters=2, executors=2)
    check_uninstalled(second, install(second, "uninstall --yes"))
    check_uninstalled(first, install(first, "uninstall"))  # the cluster has stopped already

    for machine in machines:
        install_again(machine)
    wait_for_cluster(third, masters=3, executors=3)
    finish_work(third)


def test_a_bound_executor_runs_only_its_project_until_it_is_installed_with_a_new_token(network: Network):
    server, other = new_server(network), network.add()
    server.shell("systemctl disable --now tiflow-executor; tiflow project set research; tiflow project set sales")

    def bind(project: str) -> None:
        copy_software(other, "this")
        token = server.shell(f"tiflow token create gpu --role executor --project {project} 2>/dev/null")
        assert f"is bound to {project}" in install(other, "--executor 10.0.0.10", stdin=token)

    def check_only_research_runs() -> None:
        run_task(server, "research", "touch /marks/research")
        (other.marks / "research").unlink()
        assert json.loads(server.shell("tiflow job get sales:early --json"))["state"] == "waiting"

    bind("research")
    server.shell("tiflow job run --project sales --id early --detach -- touch /marks/sales")
    check_only_research_runs()
    repeat(other, "--upgrade")
    other.reboot()
    check_only_research_runs()
    server.shell("tiflow token revoke --certificates gpu")
    eventually(lambda: "was revoked" in other.shell("journalctl --unit tiflow-executor"), WITHIN_S)
    bind("research")
    check_only_research_runs()

    server.shell("tiflow executor drain gpu --wait")
    install(other, "uninstall --delete-data")
    server.shell("tiflow token revoke --certificates gpu; tiflow executor drain gpu --undo")
    bind("sales")
    eventually((other.marks / "sales").exists, WITHIN_S)


def test_a_server_of_the_previous_release_is_upgraded_and_grows(network: Network):
    first, second, third = (network.add() for _ in range(3))
    copy_software(first, "previous")
    install(first, "--single", "previous")
    wait_for_cluster(first, masters=1, executors=1, release=PREVIOUS)
    start_work(first)
    first.shell("cat >>/etc/tiflow/master.toml", '[security]\nexecutor-cert-ttl = "48h"\n')
    settings = first.shell("cat /etc/tiflow/*.toml")
    admin_token = first.shell("cat /var/lib/tiflow/master/admin-token")

    copy_software(first, "this")
    install(first, "--upgrade")
    wait_for_cluster(first, masters=1, executors=1)
    assert first.shell("cat /etc/tiflow/*.toml") == settings
    first.shell("systemctl is-active tiflow-shutdown")
    repeat(first, "--single")
    first.reboot()
    wait_for_cluster(first, masters=1, executors=1)

    print(first.shell(f"/opt/tiflow/current/install.sh --masters {MASTERS}"))
    for machine in (second, third):
        copy_join_file(first, machine)
        copy_software(machine, "this")
        install(machine, "--join tiflow-join.tar")
    wait_for_cluster(third, masters=3, executors=3)
    assert "executor-cert-ttl" in third.shell("cat /etc/tiflow/master.toml")
    third.shell("tiflow job list --token-file /dev/stdin", stdin=admin_token)
    first.cut_power()
    finish_work(third)


def test_three_masters_of_the_previous_release_are_upgraded_rolled_back_and_finalized_under_load(network: Network):
    """The operator follows docs/operate/upgrades.md."""
    machines = first, second, third = [network.add() for _ in range(3)]
    web = network.add()
    copy_software(web, "this")  # here first, so that it switches no master's version
    web.shell("/shared/this/install.sh")
    for machine in machines:
        copy_software(machine, "previous")
    install(first, f"--masters {MASTERS}", "previous")
    for machine in (second, third):
        copy_join_file(first, machine)
        install(machine, "--join tiflow-join.tar", "previous")
    third.shell("systemctl disable --now tiflow-executor")
    wait_for_cluster(first, masters=3, executors=2, release=PREVIOUS)
    start_work(first)
    second.shell("""
        unit=systemd/system/tiflow-master.service
        sed s/LimitNOFILE=65536/LimitNOFILE=9999/ /usr/local/lib/$unit >/etc/$unit
        systemctl daemon-reload
    """)
    for machine in machines:
        copy_software(machine, "this")
    traffic = Traffic(web, machines)
    traffic.open()

    with traffic.during("a refused upgrade"):
        third.shell("systemctl stop tiflow-master")
        wait_for_cluster(first, masters=2, executors=2, release=PREVIOUS)
        before = first.shell(FINGERPRINT)
        assert "would stop the cluster" in refusal(first, "--upgrade")
        assert first.shell(FINGERPRINT) == before
        third.shell("systemctl start tiflow-master")
        wait_for_cluster(first, masters=3, executors=2, release=PREVIOUS)

    with traffic.during("the first upgrade of one machine"):
        first.shell("tiflow cluster backup first.backup")
        install(first, "--upgrade")
        first.shell("tiflow job run -- true")
    with traffic.during("the first upgrade of the other machines"):
        assert "has your changes" in install(second, f"--masters {MASTERS}")
        assert "executor" not in install(third, "--upgrade"), "the operator has disabled this machine's executor"
        wait_for_cluster(third, masters=3, executors=2)

    with traffic.during("the rollback of the executors"):
        for machine in machines:
            machine.shell("/opt/tiflow/current/install.sh rollback")
        for machine in (first, second):
            machine.shell("systemctl restart tiflow-executor")
            wait_for_executor(machine, PREVIOUS)
    with traffic.during("the rollback of the masters"):
        for machine in machines:
            machine.shell("systemctl restart tiflow-master")
            wait_for_no_lag(machine)
        wait_for_cluster(first, masters=3, executors=2, release=PREVIOUS)

    with traffic.during("the second upgrade"):
        first.shell("tiflow cluster backup second.backup")
        for machine in machines:
            install(machine, "--upgrade")
        wait_for_cluster(third, masters=3, executors=2)
    assert "9999" in second.shell("systemctl cat tiflow-master")
    with traffic.during("the finalization"):
        assert "the upgrade is final" in first.shell("tiflow cluster finalize-upgrade")
    with traffic.during("a deploy"):
        traffic.check_batches()

    traffic.close()
    print(traffic.summarize())
    problems = traffic.find_problems()
    assert not problems, "\n".join(problems)
    finish_work(first)


def test_a_cluster_under_load_reports_each_problem_and_returns_from_its_bucket(network: Network):
    site = Site(network)
    site.install()
    site.fill_two_disks()
    site.replace_the_leader()
    site.rotate_the_ca()
    site.lose_all_machines()
    site.restore()


def test_a_task_cannot_make_another_service_run_its_code(network: Network):
    machine = new_server(network)
    machine.shell("systemctl stop tiflow-executor; rm -rf /run/dbus /run/user; systemctl start tiflow-executor")
    assert run_task(machine, "default", "id -un") == "tiflow-task"
    machine.shell(LOGINS)  # their sockets appear after the executor has started
    linger = "loginctl enable-linger $(id -u tiflow-task)"
    start = "env XDG_RUNTIME_DIR=/run/user/$(id -u tiflow-task) systemd-run --user --wait touch /marks/escaped"

    assert "Failed to connect" in run_task(machine, "default", linger)
    assert "expired" in machine.attempt("su -s /bin/true tiflow-task")[1], "su asks PAM, as sshd and cron do"
    machine.shell("usermod --expiredate= tiflow-task")  # like the account of an app, which may be logged in
    machine.shell(f"runuser -u tiflow-task -- {linger}; systemctl start user@$(id -u tiflow-task)")
    assert "Failed to connect" in run_task(machine, "default", start)
    machine.shell("systemctl restart tiflow-executor")
    for attack in (linger, start):
        assert "Failed to connect" in run_task(machine, "default", attack)
    assert "denied" in run_task(machine, "default", "stat /run/tiflow-executor/dbus/system_bus_socket")
    assert run_task(machine, "default", "ls /run/user") == ""

    machine.write("/etc/aliases", "postmaster: root")
    install(machine, "--upgrade")
    repeat(machine, "--upgrade")
    assert machine.shell("cat /etc/aliases") == "postmaster: root\ntiflow-task: root\n"

    # the executor itself can still ask systemd how much time it has
    machine.write("/etc/systemd/system/tiflow-executor.service.d/short.conf", "[Service]\nTimeoutStopSec=30\n")
    machine.shell("tiflow job run --detach --set at-most-once=true -- sh -c 'touch /marks/began; sleep infinity'")
    eventually((machine.marks / "began").exists, WITHIN_S)
    machine.shell("systemctl daemon-reload; systemctl stop tiflow-executor; journalctl --sync")
    assert "shutdown_timeout_shortened" in machine.shell("journalctl -u tiflow-executor")


def test_root_follows_no_link_that_a_service_has_planted(network: Network):
    machine = new_server(network)
    start_work(machine)
    data, backups = "/var/lib/tiflow/master", "/var/backups/tiflow"
    machine.shell("mkdir -m 700 /private; tiflow cluster backup /private/backup; cp -p /private/backup /private/file")
    private = "stat -c '%n %U %a %s %y' /private/*"
    before = machine.shell(private)
    offline = f"tiflow cluster backup --offline {data} --executor-dir /var/lib/tiflow/executor offline.backup"
    restore = "tiflow cluster restore --advertise-addr 10.0.0.10:10240"
    grow = f"/shared/this/install.sh --masters {MASTERS}"

    def check(link: str, place: str, command: str) -> None:
        machine.shell(f"systemctl stop tiflow-executor tiflow-master; {link} {place}")
        code, output = machine.attempt(command)
        assert (code != 0, "only as tiflow-" in output, "Traceback" in output) == (True, True, False), output
        assert machine.shell(private) == before
        machine.shell(f"rm {place}")

    blobs = machine.shell("echo /var/lib/tiflow/executor/public/blobs/default.*").strip()
    for link in ("ln -s /private/file", "ln /private/file"):
        check(link, f"{data}/tls/planted", f"{restore} /private/backup --keys {data} --data-dir /root/new")
        check(link, f"{data}/tls/planted", grow)
        check(link, f"{blobs}/{'0' * 64}", offline)
        check(link, f"{backups}/planted", f"tiflow cluster backup --verify {backups}/planted")
    check("ln -s /private", f"{backups}/daily", offline.replace("offline.backup", f"{backups}/daily/new"))

    machine.shell(f"{offline}; find {data} -mindepth 1 -delete")
    restore += f" offline.backup --keys /root/tiflow-keys --data-dir {data}"
    check("ln -s /private", f"{data}/blobs", restore)
    machine.shell(restore)
    assert machine.shell(f"find {data} ! -user tiflow-master") == ""
    install(machine, "--single")
    finish_work(machine)
    machine.shell(
        f"tiflow cluster backup {backups}/mine; tiflow cluster backup --verify {backups}/mine --keys {data}"
    )


def test_two_projects_run_forked_apps_as_different_users(network: Network):
    machine = new_server(network)
    machine.shell("""
        install -d -o tiflow-task -g tiflow-task /srv/store
        sed -i '1i results.store = "file:///srv/store"' /etc/tiflow/master.toml /etc/tiflow/executor.toml
        sed -i '1i slots = 2' /etc/tiflow/executor.toml
        systemctl restart tiflow-master tiflow-executor
    """)
    machine.write("/marks/app/forked.py", FORKED_APP)
    machine.write("/marks/app/pyproject.toml", '[tool.tiflow]\napp = "forked"\nmodules = ["forked"]\n')
    machine.shell("tiflow project set staging; tiflow project set production")
    projects, uids = ("default", "staging", "production"), []
    for project in projects:
        results = machine.shell(f"""
            export TIFLOW_PROJECT={project}
            tiflow deploy app
            for id in one two; do tiflow job run forked/meet --detach --id $id; done
            for id in one two; do tiflow job wait $id; tiflow job results $id; done
        """)
        assert "forked=True" in results
        (uid,) = set(re.findall(r"uid=(\d+)", results))
        uids.append(uid)
        machine.shell(f"tiflow job run --project {project} --id large --set result=stdout -- seq 50000 >/dev/null")
        assert machine.shell(f"find /srv/store/cluster-* -type f -uid {uid}")
        assert "50000" in machine.shell(f"tiflow job results {project}:large --json | tail -c 2000")
    assert len(set(uids)) == len(projects)
    assert uids[0] == machine.shell("id -u tiflow-task").strip()

    for owner, other in permutations(projects, 2):
        file = run_task(machine, owner, "ls ~/own")
        assert "denied" in run_task(machine, other, f"cat {file}")


def test_two_apps_and_their_sender_use_other_pythons_than_the_executor(network: Network, shared: Path):
    software = mixed_pythons.gather_software(shared)
    machine = network.add()
    install(machine, "--single", "checkout/deployments/engine")
    mixed_pythons.set_up(machine, software)
    wait_for_cluster(machine, masters=1, executors=1)
    mixed_pythons.check_apps(machine)


def test_only_the_default_project_runs_as_the_task_user(network: Network):
    machine = network.add()
    machine.shell("""
        groupadd scanners
        useradd --create-home --groups scanners paperless
        useradd --system homeless
        install -d -m 0700 -o paperless /srv/uploads
        install -d -m 0770 -g scanners /srv/scans
    """)
    copy_software(machine, "this")
    install(machine, "--single --task-user paperless")
    repeat(machine, "--single --task-user paperless")
    repeat(machine, "--upgrade")
    machine.shell("tiflow project set other")

    write = "touch /srv/uploads/new /srv/scans/new /home/paperless/new"
    assert run_task(machine, "default", f"{write}; id -un") == "paperless"
    assert run_task(machine, "other", write).count("denied") == 3
    assert run_task(machine, "other", "id -G") == run_task(machine, "other", "id -u")

    machine.shell("useradd --non-unique --uid 0 toor; useradd --groups tiflow-executor member")
    before = machine.shell(FINGERPRINT)
    for name in ("root", "toor", "member", "unknown", "tiflow-master", "tiflow-executor", "tiflow-task"):
        assert f"--task-user = {name}" in refusal(machine, f"--task-user {name}")
    assert machine.shell(FINGERPRINT) == before
    machine.shell("/opt/tiflow/current/install.sh --task-user homeless")
    assert run_task(machine, "default", "id -un") == "homeless"


def test_projects_that_have_shared_a_user_keep_their_files_until_they_are_separated(network: Network):
    machine = new_server(network, source="one-user")
    machine.shell("tiflow project set staging; install -d -m 0700 -o tiflow-task /srv/files")

    def write_files() -> None:
        for project in ("default", "staging"):
            script = f"umask 077; echo | tee -a ~/{project} /srv/files/{project}; echo ~"
            assert run_task(machine, project, script) == "/var/lib/tiflow-task"

    write_files()
    copy_software(machine, "this")
    machine.shell(f"/opt/tiflow/current/install.sh use {LAST_WITH_ONE_USER}")  # `copy_software` may have switched

    def check_refusal(word: str) -> None:
        before = machine.shell(FINGERPRINT)
        assert word in refusal(machine, "--upgrade")
        assert machine.shell(FINGERPRINT) == before

    for setting in ('level = "strict"', 'task-uids = "70000-99999"', 'network = "none"'):
        machine.shell(f"sed -i '1i sandbox.{setting}' /etc/tiflow/executor.toml")
        check_refusal(setting.split()[0])
        machine.shell("sed -i 1d /etc/tiflow/executor.toml")
    command = machine.shell("systemctl cat tiflow-executor | grep ^ExecStart=").strip()
    machine.write("/etc/systemd/system/tiflow-executor.service.d/own.conf", f"[Service]\nExecStart=\n{command} $MORE")
    machine.shell("echo MORE=--sandbox=strict >/etc/tiflow/executor.env; systemctl daemon-reload")
    check_refusal("strict")
    machine.shell("rm /etc/tiflow/executor.env")

    install(machine, "--upgrade")
    assert machine.shell("stat -c %a /var/lib/tiflow-task") == "700\n"
    write_files()
    machine.shell("tiflow cluster finalize-upgrade")
    write_files()

    status = machine.attempt("tiflow status")[1]
    print(status)
    (advice,) = re.findall(r"tiflow project set \S+ --own-user", " ".join(status.split()))
    print(machine.shell(advice.replace("NAME", "staging")))
    files = "/var/lib/tiflow-task/default /srv/files/default"
    assert run_task(machine, "staging", f"touch ~/new && cat {files}").count("denied") == 2
    assert run_task(machine, "default", f"touch {files}") == ""
    assert "--own-user" not in machine.attempt("tiflow status")[1]
