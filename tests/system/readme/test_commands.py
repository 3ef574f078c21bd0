"""The commands of the original README work as they are written."""

import re

import pytest

from tests.support.cluster import eventually
from tests.system.readme.hosts import (
    CONFIG,
    EXECUTOR,
    EXECUTOR_OF_THREE,
    MASTER,
    PEERS,
    Host,
    has_three_voters,
    master_of_three,
)

everywhere = pytest.mark.parametrize(
    "hosts", [pytest.param("loopback", marks=pytest.mark.tier(1)), "namespaces"], indirect=True
)
in_namespaces = pytest.mark.parametrize("hosts", ["namespaces"], indirect=True)


@pytest.mark.tier(3)
@everywhere
def test_one_master_and_one_executor_on_two_hosts(hosts: list[Host]):
    master = hosts[0].start(MASTER)
    executor = hosts[1].start(EXECUTOR)
    executor.wait_for("session_opened")

    assert "token_needed" not in executor.log()
    assert "closes_at=" in master.wait_for("joining_open")
    assert hosts[0].expand("${ip1}") in master.wait_for("joined_without_token")
    status = hosts[0].run("tiflow status --master-addrs ${ip0}:10240").stdout
    assert re.search(r"is open, and closes in \d+m", status)
    assert re.search(hosts[0].expand(r"executor ${ip1}-\d+ .* joined without a token"), status)

    # a person on a third host needs a token, and nothing else
    is_one_machine = hosts[0].expand("${ip0}").startswith("127.")  # then tasks can read the master's credentials
    role = "admin" if is_one_machine else "submitter"
    token = hosts[0].run(f"tiflow token create ada --role {role} --master-addrs ${{ip0}}:10240").stdout.strip()
    run = "tiflow job run examples/command.toml --master-addrs ${ip0}:10240"
    (hosts[2].directory / "ca.pem").write_bytes((hosts[0].data / "master/tls/ca.pem").read_bytes())
    assert "not allowed without a token" in hosts[2].run(f"TIFLOW_CA_PATH=ca.pem {run}", check=False).stderr
    hosts[2].run(f"TIFLOW_TOKEN={token} {run}")


@everywhere
def test_three_masters_with_peers_are_one_cluster(hosts: list[Host]):
    settings = hosts[2].directory / CONFIG / "master.toml"
    settings.write_text(re.sub(r"(ip\d)", r"${\1}", settings.read_text()).replace("# peers =", "peers ="))
    settings.write_text(hosts[2].expand(settings.read_text()))
    masters = [hosts[2].start(master_of_three(2))]  # before the master that creates the CA
    masters += [hosts[number].start(f"{master_of_three(number)} --peers {PEERS}") for number in (1, 0)]
    hosts[1].start(EXECUTOR_OF_THREE).wait_for("session_opened")

    eventually(lambda: has_three_voters(hosts[0]))
    assert not any("not_highly_available" in master.log() for master in masters)
    status = eventually(lambda: hosts[0].run("tiflow status --master-addrs ${ip0}:10240").stdout)
    assert status.count("joined without a token") == 3

    masters[-1].process.kill()
    hosts[1].run("tiflow job run examples/command.toml --master-addrs ${ip1}:10240")


def test_the_status_of_a_cluster_that_cannot_form_names_the_master_at_fault(hosts: list[Host]):
    def trouble() -> str:
        return hosts[1].run("tiflow raft status --master-addrs ${ip1}:10240", check=False).stderr

    masters = [hosts[number].start(f"{master_of_three(number)} --peers {PEERS}") for number in (0, 1)]
    masters[1].wait_for("master_started")
    eventually(lambda: hosts[1].expand("needs all of its masters to be up; start ${ip2}:10240") in trouble())

    masters[0].stop()
    own_ca = f"--ca-path {hosts[1].data}/master/tls/ca.pem --ca-key-path {hosts[1].data}/master/tls/ca-key.pem"
    hosts[2].start(f"{master_of_three(2)} {own_ca}").wait_for("role=leader")
    eventually(lambda: hosts[1].expand("master ${ip2}:10240 runs alone") in trouble())


@pytest.mark.tier(3)
@in_namespaces
def test_the_executor_of_three_masters_also_works_on_the_node_that_the_readme_names(hosts: list[Host]):
    """The README starts it on ip0, and lets it advertise ip1."""
    for number in range(3):
        hosts[number].start(f"{master_of_three(number)} --peers {PEERS}")
    executor = hosts[0].start(EXECUTOR_OF_THREE)
    executor.wait_for("session_opened")
    executor.stop()
    executor = hosts[0].start(EXECUTOR_OF_THREE)

    assert hosts[0].expand("advertise_addr=${ip0}:10241") in executor.wait_for("advertise_addr_replaced")
    hosts[2].run("tiflow job run examples/command.toml --id logged")
    assert "task 3 on" in hosts[2].run("tiflow job logs logged --task 3").stdout


@pytest.mark.tier(3)
@in_namespaces
def test_three_masters_without_peers_each_warn_that_they_are_alone(hosts: list[Host]):
    masters = [hosts[number].start(master_of_three(number)) for number in range(3)]

    for host, master in zip(hosts, masters, strict=False):
        assert "peers" in master.wait_for("not_highly_available")
        master.wait_for("role=leader")
        assert re.search("not highly available.*--peers", host.run("tiflow raft status").stderr)


@pytest.mark.tier(3)
@in_namespaces
def test_the_error_for_peers_that_are_added_later_has_a_command_that_works(hosts: list[Host]):
    alone = hosts[0].start(master_of_three(0))
    alone.wait_for("role=leader")
    hosts[0].run("tiflow job run -d examples/command.toml --id early")
    alone.stop()

    refused = hosts[0].run(f"{master_of_three(0)} --peers {PEERS}", check=False)
    (grow,) = re.findall("`(.+?)`", refused.stderr)
    hosts[0].run(grow)
    for number in (1, 2):
        hosts[number].run(f"cp -r {hosts[0].directory}/move .")
        own = grow.replace(str(hosts[0].data), str(hosts[number].data))
        hosts[number].run(re.sub(r"--advertise-addr \S+", f"--advertise-addr ${{ip{number}}}:10240", own))
    for master in [hosts[number].start(f"{master_of_three(number)} --peers {PEERS}") for number in range(3)]:
        master.wait_for("master_started")

    assert "early" in hosts[1].run("tiflow job list").stdout
    eventually(lambda: has_three_voters(hosts[0]))
