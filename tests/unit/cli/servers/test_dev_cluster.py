"""The layout of the cluster that `tiflow dev` starts. Running it is tested in tests/system."""

import fcntl
import socket
from contextlib import ExitStack, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from tiflow import Client
from tiflow.base.addresses import parse_address
from tiflow.cli.main import main
from tiflow.cli.servers import dev
from tiflow.cli.servers.dev import DevCluster, _plan
from tiflow.errors import FailedPrecondition
from tiflow.security.files import write_file


def test_ports_follow_from_the_base(tmp_path: Path):
    children = _plan(tmp_path, 3, 2, 20_000)

    assert [child.name for child in children] == ["m0", "m1", "m2", "e0", "e1"]
    ports = [
        address.removeprefix("127.0.0.1:") for child in children for address in (child.addr, child.http) if address
    ]
    assert [int(port) for port in ports] == list(range(20_000, 20_008))


def test_free_ports_differ(tmp_path: Path):
    children = _plan(tmp_path, 3, 2, 0)

    assert len({address for child in children for address in (child.addr, child.http) if address}) == 8


def addresses(directory: Path) -> list[str]:
    return [address for child in _plan(directory, 3, 2, None) for address in (child.addr, child.http) if address]


def test_the_first_master_has_the_default_port_unless_it_is_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    usual = [10240, 10250, 11240, 11250, 12240, 12250, 10301, 10302]
    if all(map(is_free, usual)):
        assert addresses(tmp_path) == [f"127.0.0.1:{port}" for port in usual]
    with ExitStack() as stack:
        taken = [stack.enter_context(socket.socket()) for _ in range(2)]
        for one in taken:
            one.bind(("127.0.0.1", 0))
            one.listen()
        master, executor = (one.getsockname()[1] for one in taken)
        monkeypatch.setattr(dev, "PORT", master)
        monkeypatch.setattr(dev, "EXECUTOR_PORT", executor)
        (tmp_path / "2").mkdir()

        found = addresses(tmp_path / "2")

    assert not {f"127.0.0.1:{master}", f"127.0.0.1:{executor}"} & set(found)
    assert len(set(found)) == 8


def is_free(port: int) -> bool:
    with socket.socket() as one:
        try:
            one.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def test_the_next_commands_need_no_address_if_the_first_master_has_the_default_port(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("TIFLOW_MASTER_ADDRS", raising=False)
    shown, used = [], []
    for base, masters in (10_240, 3), (10_240, 1), (20_000, 3):
        directory = tmp_path / f"{base}-{masters}"
        write_file(directory / "m0/admin-token", b"tf_a_b")
        cluster = DevCluster(directory, _plan(directory, masters, 1, base), 1)
        cluster.write_tokens()
        dev._welcome(cluster)
        used.append(len(Client().services.masters.addresses))
        cluster.remove_tokens()
        shown.append(capsys.readouterr().out)

    assert (used, Client().services.masters.addresses) == ([3, 1, 1], ("127.0.0.1:10240",))
    assert "export" not in shown[0] + shown[1]
    addresses = "127.0.0.1:20000,127.0.0.1:20002,127.0.0.1:20004"
    assert f"    export TIFLOW_MASTER_ADDRS={addresses}\n    {dev._program()} job run -- echo hello" in shown[2]


def test_a_directory_keeps_its_addresses(tmp_path: Path):
    children = _plan(tmp_path, 1, 1, 0)

    assert _plan(tmp_path, 1, 1, 0) == children
    assert _plan(tmp_path, None, 1, None) == children
    with pytest.raises(FailedPrecondition, match=r"--masters = 3: .* has 1, .* --fresh"):
        _plan(tmp_path, 3, 1, 0)
    with pytest.raises(FailedPrecondition, match=r"--port-base = 20000: .* --fresh"):
        _plan(tmp_path, 1, 1, 20_000)


def test_the_number_of_executors_can_change(tmp_path: Path):
    children = _plan(tmp_path, 1, 1, 0)

    more = _plan(tmp_path, 1, 3, 0)

    assert (more[:2], len(more)) == (children, 4)
    assert _plan(tmp_path, 1, 0, 0) == children[:1]


def test_a_saved_port_that_is_in_use_is_replaced_unless_it_identifies_a_master(tmp_path: Path):
    master, _ = _plan(tmp_path, 1, 1, 0)

    with socket.create_server(parse_address(master.http, "http")):
        moved, _ = _plan(tmp_path, 1, 1, 0)

    assert moved.addr == master.addr
    assert moved.http != master.http
    with socket.create_server(parse_address(master.addr, "addr")), pytest.raises(FailedPrecondition, match="in use"):
        _plan(tmp_path, 1, 1, 0)


def test_fresh_deletes_only_the_files_of_the_cluster(tmp_path: Path):
    _plan(tmp_path, 1, 2, 0)
    _plan(tmp_path, 1, 1, 0)
    for name in ("m0/raft/identity.json", "m0.log", "e1/executor.json", "mine/notes.log"):
        write_file(tmp_path / name, b"")
    (tmp_path / dev.PLAN).write_text("")
    with pytest.raises(FailedPrecondition, match="--fresh"):
        _plan(tmp_path, 1, 1, 0)

    dev._delete_cluster(tmp_path)

    assert [path.name for path in tmp_path.iterdir()] == ["mine"]


def test_each_process_gets_the_addresses_of_the_masters(tmp_path: Path):
    cluster = DevCluster(tmp_path, _plan(tmp_path, 3, 1, 20_000), 4)

    master, *others, executor = (" ".join(cluster._arguments(child)) for child in cluster.children)

    addresses = "127.0.0.1:20000,127.0.0.1:20002,127.0.0.1:20004"
    assert master.startswith("master --addr 127.0.0.1:20000 --name m0")
    assert f"--http-addr 127.0.0.1:20001 --finalize-after 0s --peers {addresses}" in master
    assert not any("--metadata-url" in one for one in (master, *others))
    assert f"--join {addresses} --slots 4" in executor
    single = DevCluster(tmp_path, _plan(tmp_path / "", 3, 1, 20_000)[:1], 1)
    assert "--peers" not in single._arguments(single.children[0])
    single.master_config = "m.toml"
    assert single._arguments(single.children[0])[:3] == ["master", "--config", "m.toml"]


def test_a_directory_has_one_cluster_at_a_time(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    with ExitStack() as stack:
        lock = stack.enter_context((tmp_path / "lock").open("wb"))
        fcntl.flock(lock, fcntl.LOCK_EX)

        code = main(["dev", "--data-dir", str(tmp_path)])

    assert code == 5
    assert "in use by another `tiflow dev`; stop it" in capsys.readouterr().err


def test_another_cluster_on_the_same_ports_is_not_mistaken_for_this_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    cluster = DevCluster(tmp_path, _plan(tmp_path, 1, 0, 20_000), 1)
    ended: list[int] = []
    process = SimpleNamespace(pid=7, returncode=5, poll=lambda: ended[0] if ended else None)
    cluster.children[0].process = process
    (tmp_path / "m0.log").write_text("127.0.0.1:20000 is in use")

    class Other:
        """Responds before our process has found that the port is in use."""

        def executors(self) -> list[object]:
            return []

        def raft_status(self) -> list[object]:
            ended.append(5)
            return [SimpleNamespace(pid=8, reachable=True, auth="required")]

    monkeypatch.setattr("tiflow.client.client.Client", lambda *_, **__: nullcontext(SimpleNamespace(admin=Other())))

    with pytest.raises(FailedPrecondition, match=r"m0 exited with code 5: 127\.0\.0\.1:20000 is in use"):
        cluster.wait_ready(SimpleNamespace(asked=False))

    ended.clear()
    process.pid = 8
    assert cluster.wait_ready(SimpleNamespace(asked=False))
