"""Follows docs/start/one-server.md as root, on machines that have their own network, users and directories."""

import os
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import REPOSITORY, eventually
from tests.system.deploy.tools import ENGINE
from tests.system.docs.reader import blocks
from tests.system.readme.hosts import Host, Namespaces

pytestmark = [
    pytest.mark.tier(3),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and iproute2"),
]

#: The addresses on the page, and the addresses of the hosts.
ADDRESSES = {"10.0.0.10": "${ip0}", "10.0.0.11": "${ip1}", "10.0.0.12": "${ip2}"}
AS_ADMIN = "export TIFLOW_MASTER_ADDRS=${ip0}:10240 TIFLOW_TOKEN_FILE=/var/lib/tiflow/master/admin-token"

#: Gives a host its own system directories, and takes the place of install.sh, which has its own tests.
PREPARE = f"""
mkdir etc-changes
mount -t tmpfs tmpfs etc-changes && mkdir etc-changes/upper etc-changes/work
mount -t overlay overlay -o lowerdir=/etc,upperdir=etc-changes/upper,workdir=etc-changes/work /etc
for directory in /var/lib /var/backups /var/log /opt /usr/local/bin; do
    mount -t tmpfs -o mode=755 tmpfs $directory
done
mkdir -p /opt/tiflow/current/bin /etc/systemd/system
printf '#!/bin/sh\\nexec {sys.executable} -P -m tiflow "$@"\\n' > /opt/tiflow/current/bin/tiflow
printf '#!/bin/sh\\ncd {REPOSITORY} && exec {sys.executable} -m tests.system.deploy.systemctl "$@"\\n' > bin/systemctl
chmod 755 /opt/tiflow/current/bin/tiflow bin/systemctl
rm bin/tiflow
cp -r {REPOSITORY}/conf {ENGINE}/systemd .
"""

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


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    """Three machines on which the software is installed."""
    _, create_users, *_ = (block.text for block in blocks(REPOSITORY / "docs/operate/systemd.md"))
    namespaces = Namespaces()
    hosts = []
    try:
        for host in namespaces.create(tmp_path)[:3]:
            type_in(host, PREPARE + create_users)
            hosts.append(host)
        yield hosts
    finally:
        for host in hosts:
            print(host.run("tail -n 40 /var/lib/systemctl/*.log", check=False).stdout)  # shown if the test fails
            host.run("kill -9 $(cat /var/lib/systemctl/*.pid)", check=False)
        namespaces.close()


def type_in(host: Host, *scripts: str) -> str:
    script = "\n".join(scripts)
    for shown, real in ADDRESSES.items():
        script = script.replace(shown, host.expand(real))
    return host.run(f"PATH=$PATH:/usr/local/bin bash -euo pipefail -c {shlex.quote(script)}").stdout


def test_one_server_survives_a_crash_and_grows_to_three_masters_with_its_work(hosts: list[Host]):
    page = [block.text for block in blocks(REPOSITORY / "docs/start/one-server.md")]
    start_master, start_executor, create_token, save_keys, pack, restore, start_again, restart_executor = page
    first = hosts[0]
    (first.directory / "shop").mkdir()
    (first.directory / "shop/shop.py").write_text(APP)
    (first.directory / "shop/pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["shop"]\n')

    assert "hello" in type_in(first, start_master, start_executor)
    token = type_in(first, AS_ADMIN, create_token).strip()
    type_in(first, AS_ADMIN, save_keys)
    as_application = f"export TIFLOW_MASTER_ADDRS=${{ip0}}:10240,${{ip1}}:10240,${{ip2}}:10240 TIFLOW_TOKEN={token}"
    type_in(first, AS_ADMIN, "echo kept | tiflow secret put default/word", "cd shop", "tiflow deploy")
    type_in(first, AS_ADMIN, "tiflow job run shop/order --detach --id waiting")
    eventually(lambda: "signal go" in type_in(first, AS_ADMIN, "tiflow job get waiting"), within_s=60)

    assert first.run("TIFLOW_MASTER_ADDRS=${ip0}:10240 tiflow job list", check=False).returncode != 0
    for private in ("/var/lib/tiflow/master", "/var/backups/tiflow"):
        assert "denied" in type_in(first, AS_ADMIN, f"! tiflow job run -- ls {private} 2>&1")
    eventually(lambda: ".backup" in type_in(first, "ls /var/backups/tiflow"), within_s=60)
    type_in(first, AS_ADMIN, "tiflow cluster backup now.backup")
    type_in(first, "tiflow cluster backup --verify now.backup --keys saved-keys")

    type_in(first, "systemctl kill tiflow-master tiflow-executor", "systemctl start tiflow-master tiflow-executor")
    assert "again" in type_in(first, AS_ADMIN, "tiflow job run --id earlier -- echo again")

    type_in(first, pack)
    for host, address in zip(hosts, ADDRESSES, strict=True):
        if host is not first:
            shutil.copytree(first.directory / "move", host.directory / "move")
        type_in(host, restore.replace("IP=10.0.0.10", f"IP={address}"))
    for host in hosts:
        type_in(host, start_again)
    type_in(first, AS_ADMIN, restart_executor)
    eventually(lambda: type_in(first, AS_ADMIN, "tiflow raft status").count("follower") == 2, within_s=60)
    type_in(first, "systemctl kill tiflow-master")

    type_in(hosts[1], as_application, "tiflow job signal waiting go", "tiflow job wait waiting")
    assert "1000000 kept" in type_in(hosts[1], as_application, "tiflow job results waiting")
    assert "again" in type_in(hosts[1], as_application, "tiflow job logs earlier")
    assert "shop.yearly" in type_in(hosts[1], as_application, "tiflow schedule list")
    type_in(hosts[1], as_application, "tiflow job run shop/yearly")
