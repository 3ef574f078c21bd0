"""The time in which the demonstration settings let processes join without a token is narrow, and ends for good."""

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.support.clocks import WrongClocks
from tests.support.cluster import REPOSITORY, eventually
from tests.system.readme.hosts import CONFIG, EXECUTOR, MASTER, PEERS, Host, Server, has_three_voters, master_of_three

AT_MASTER = "--master-addrs ${ip0}:10240"
#: asks the founder for the CA in the name of a peer, and prints the answer
IMPOSTOR = """
import os, sys
from tiflow.errors import TiflowError
from tiflow.rpc.api.access import AdmitMaster
from tiflow.rpc import to_masters
from tiflow.security import tls
master, peer = sys.argv[1:]
try:
    masters = to_masters.MasterChannel([master], tls=tls.trust_on_first_use([master]), anonymous=True)
    print(masters.call(AdmitMaster(peer, os.urandom(32))).authority_key)
except TiflowError as error:
    print(error)
"""


def start_master(host: Host, options: str = "") -> Server:
    master = host.start(f"{MASTER} {options}")
    master.wait_for("role=leader")
    return master


def ask_for_the_ca(host: Host, master: int, peer: int) -> str:
    (host.directory / "impostor.py").write_text(IMPOSTOR)
    return host.run(f"{REPOSITORY}/.venv/bin/python impostor.py ${{ip{master}}}:10240 ${{ip{peer}}}:10240").stdout


def why_closed(host: Host) -> str:
    host.run(f"tiflow job list {AT_MASTER}")  # waits until a leader serves
    return json.loads(host.run(f"tiflow status --json {AT_MASTER}").stdout)["open_join"]["closed"]


def join_with_the_printed_command(executor: Server, hosts: list[Host]) -> None:
    line = executor.wait_for("token_needed")
    command = re.search(r"tiflow token create [\w.-]+ --role executor", line)[0]
    Path(re.search(r"save_as=(\S+)", line)[1]).write_text(hosts[0].run(f"{command} {AT_MASTER}").stdout)
    executor.wait_for("session_opened")


@pytest.mark.parametrize(
    ("command", "reason"),
    [("tiflow cluster close-joining", "admin closed it"), ("echo value | tiflow secret put default/a", "a secret")],
)
def test_joining_closes_for_good_and_an_executor_then_waits_for_a_token(hosts: list[Host], command: str, reason: str):
    master = start_master(hosts[0])
    hosts[0].run(f"{command} {AT_MASTER}")
    assert reason in master.wait_for("joining_closed")
    master.stop()
    start_master(hosts[0])

    assert reason in why_closed(hosts[0])
    join_with_the_printed_command(hosts[1].start(EXECUTOR), hosts)

    hosts[0].servers[-1].stop()
    shutil.rmtree(hosts[0].data / "master/raft")  # it keeps the CA
    start_master(hosts[0])
    assert "is closed" in hosts[2].start(EXECUTOR.replace("ip1", "ip2")).wait_for("token_needed")


def test_joining_closes_after_an_hour_and_a_clock_that_is_set_back_does_not_reopen_it(hosts: list[Host]):
    clocks = WrongClocks(hosts[0].directory, "master")
    hosts[0].patch(clocks.patches["master"])
    master = start_master(hosts[0])
    master.wait_for("joining_open")
    clocks.set(3_600, "master")
    master.wait_for("joining_closed")
    assert "hour" in why_closed(hosts[0])
    master.stop()
    clocks.set(0, "master")
    start_master(hosts[0])

    assert "hour" in why_closed(hosts[0])
    hosts[1].start(EXECUTOR).wait_for("token_needed")


def test_a_backup_from_the_first_hour_does_not_reopen_joining(hosts: list[Host]):
    master, data_dir = start_master(hosts[0]), hosts[0].data / "master"
    hosts[0].run(f"tiflow cluster backup open.backup {AT_MASTER}")
    master.stop()
    shutil.rmtree(data_dir / "raft")
    hosts[0].run(f"tiflow cluster restore open.backup --data-dir {data_dir} --advertise-addr ${{ip0}}:10240")
    start_master(hosts[0])

    assert "restored" in why_closed(hosts[0])
    hosts[1].start(EXECUTOR).wait_for("token_needed")


@pytest.mark.parametrize("first_start", ["--open-join", "--no-open-join"])
def test_a_start_without_the_setting_rules_out_open_joining(hosts: list[Host], first_start: str):
    hosts[0].run("tiflow cert ca certs")
    own_ca = "--ca-path certs/ca.pem --ca-key-path certs/ca-key.pem"
    for option in (first_start, "--no-open-join"):
        master = start_master(hosts[0], f"{own_ca} {option}")
        hosts[0].run(f"tiflow job list {AT_MASTER}")
        master.stop()
    start_master(hosts[0], own_ca)

    join_with_the_printed_command(hosts[1].start(EXECUTOR), hosts)


def test_an_executor_that_joined_without_a_token_can_be_revoked(hosts: list[Host]):
    master = start_master(hosts[0])
    executor = hosts[1].start(f"{EXECUTOR} --name e1")
    executor.wait_for("session_opened")

    hosts[0].run(f"tiflow token revoke --certificates e1 {AT_MASTER}")

    master.wait_for("revoked)")
    executor.wait_for("was revoked")
    executor.process.kill()
    again = hosts[1].start(f"{EXECUTOR} --name e2 --data-dir {hosts[1].data}/executor2")
    assert "was revoked" in again.wait_for("token_needed")


def test_an_executor_does_not_trust_a_second_cluster_at_the_same_address(hosts: list[Host]):
    master = start_master(hosts[0])
    executor = hosts[1].start(EXECUTOR)
    executor.wait_for("session_opened")
    master.stop()
    shutil.rmtree(hosts[0].data / "master")
    master = start_master(hosts[0])

    assert f"delete {hosts[1].data}/executor" in executor.wait_for("other_cluster")
    assert "joined_without_token" not in master.log()


@pytest.mark.parametrize("hosts", ["namespaces"], indirect=True)
def test_each_peer_is_admitted_once_and_only_from_its_address(hosts: list[Host]):
    def ask(host: int, master: int, peer: int) -> str:
        return ask_for_the_ca(hosts[host], master, peer)

    def start(number: int) -> Server:
        master = hosts[number].start(f"{master_of_three(number)} --peers {PEERS}")
        master.wait_for("master_started")
        return master

    founder = start(0)
    assert "must connect from its own address" in ask(host=3, master=0, peer=1)
    assert "not among the peers" in ask(host=3, master=0, peer=3)
    start(1)
    founder.stop()
    start(0)
    assert "already admitted" in ask(host=1, master=0, peer=1)
    assert "admits no more" in ask(host=2, master=1, peer=2)
    start(2)
    hosts[0].run("tiflow job list")
    assert "admits no more" in ask(host=2, master=0, peer=2)


@pytest.mark.parametrize("lost", [0, 1])
def test_a_master_that_lost_its_disk_waits_for_a_copy_of_the_ca(hosts: list[Host], lost: int):
    masters = [hosts[number].start(f"{master_of_three(number)} --peers {PEERS}") for number in range(3)]
    masters[2].wait_for("master_started")
    eventually(lambda: has_three_voters(hosts[0]))
    masters[lost].stop()
    shutil.rmtree(hosts[lost].data / "master")

    master = hosts[lost].start(f"{master_of_three(lost)} --peers {PEERS}")
    master.wait_for("copy tls/ca.pem and tls/ca-key.pem")
    copied = shutil.copytree(hosts[2].data / "master/tls", hosts[lost].directory / "tls")
    copied.rename(hosts[lost].data / "master/tls")

    master.wait_for("master_started")
    hosts[lost].run(f"tiflow job list --master-addrs ${{ip{lost}}}:10240")


def test_a_copied_ca_starts_no_hour_and_is_given_to_nobody(hosts: list[Host]):
    """The founder of an old cluster is replaced while the other masters are down, so it cannot ask them."""
    command = f"{master_of_three(0)} --peers {PEERS}"
    master = hosts[0].start(command)
    master.wait_for("joining_open")
    master.stop()
    hosts[0].run(f"tiflow cert ca old && cp old/* {hosts[0].data}/master/tls")

    master = hosts[0].start(command)
    master.wait_for("master_started")

    assert "is closed" in ask_for_the_ca(hosts[1], master=0, peer=1)
    assert "joining_open" not in master.log()


def test_a_token_protects_its_name_from_strangers(hosts: list[Host]):
    start_master(hosts[0])
    hosts[0].run(f"tiflow token create reserved --role executor {AT_MASTER}")
    assert "reserved by a token" in hosts[1].start(f"{EXECUTOR} --name reserved").wait_for("token_needed")

    stranger = hosts[2].start(f"{EXECUTOR.replace('ip1', 'ip2')} --name taken")
    stranger.wait_for("session_opened")
    owner = hosts[3].start(f"{EXECUTOR.replace('ip1', 'ip3')} --name taken --token-file later.token")

    assert "later.token" in owner.wait_for("token_needed")
    (hosts[3].directory / "later.token").write_text("not a token")
    owner.wait_for("is not a token")
    join_with_the_printed_command(owner, hosts)
    stranger.wait_for("was revoked")


@pytest.mark.tier(1)
def test_only_the_demonstration_settings_turn_it_on():
    files = [path for name in ("conf", "deployments") for path in (REPOSITORY / name).rglob("*") if path.is_file()]
    turns_on = re.compile(r"--open-join|open-join\"? *[=:] *(?!false| )")

    found = {path.relative_to(REPOSITORY) for path in files if turns_on.search(path.read_text(errors="replace"))}

    assert found == {CONFIG / "master.toml", CONFIG / "executor.toml"}


#: prints what an administrator gets for a value that is not of a standard type
READER = """
import argparse, tiflow
tiflow.connect()
try:
    print(tiflow.task(lambda: argparse.Namespace()).start().result(60))
except tiflow.errors.PermissionDenied as error:
    print(error)
"""


@pytest.mark.tier(3)
@pytest.mark.parametrize("hosts", ["namespaces"], indirect=True)
@pytest.mark.parametrize(("number", "printed"), [(0, "Namespace()"), (1, "pickles=True")])
def test_results_are_trusted_only_from_the_machine_of_a_master(hosts: list[Host], number: int, printed: str):
    start_master(hosts[0])
    hosts[number].start(EXECUTOR.replace("ip1", f"ip{number}")).wait_for("session_opened")
    (hosts[0].directory / "reader.py").write_text(READER)

    read = f"TIFLOW_MASTER_ADDRS=${{ip0}}:10240 {REPOSITORY}/.venv/bin/python reader.py"
    assert printed in hosts[0].run(read).stdout
