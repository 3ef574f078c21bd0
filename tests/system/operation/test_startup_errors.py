"""Errors at the start of tiflow, each in one line that names the cause and the remedy."""

import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.calls import start_command
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.mysql import Server
from tests.support.ports import free_port

ENV = {name: value for name, value in os.environ.items() if not name.startswith("TIFLOW_")}


def tiflow(*args: str, cwd: Path, timeout_s: float = 20.0) -> tuple[int, str]:
    """Run `tiflow ARGS`. Return its exit code and stderr."""
    done = subprocess.run(
        [sys.executable, "-m", "tiflow", *args],
        cwd=cwd,
        env=ENV | {"PYTHONPATH": str(REPOSITORY)},
        capture_output=True,
        text=True,
        check=False,
        timeout=timeout_s * SLOWDOWN,
    )
    return done.returncode, done.stderr


def config_file(directory: Path, text: str) -> str:
    file = directory / "bad.toml"
    file.write_text(text)
    return str(file)


@pytest.mark.parametrize(
    ("args", "toml", "code", "words"),
    [
        (["master"], 'adr = "127.0.0.1:1"', 2, ["adr", "addr"]),
        (["master"], "[raft]\nheartbeat = 100", 2, ["raft.heartbeat", "100"]),
        (["master"], "[raft]\ndisk-reserve = -1", 2, ["raft.disk-reserve", "-1"]),
        (["master", "--addr", "nowhere"], "", 2, ["--addr", "nowhere"]),
        (["master", "--addr", "0.0.0.0:10240"], "", 2, ["advertise-addr"]),
        (["master", "--addr", "127.0.0.1:1", "--peers", "a:1,b:1,c:1"], "", 2, ["peers", "127.0.0.1:1"]),
        (["master"], '[metadata]\nurl = "no url"', 2, ["metadata", "url"]),
        (["executor"], "", 2, ["join"]),
        (["executor", "--join", "127.0.0.1:1", "--labels", "zone"], "", 2, ["labels", "zone"]),
        (["executor", "--join", "127.0.0.1:1", "--slots", "-1"], "", 2, ["slots", "-1"]),
    ],
)
def test_the_error_names_the_invalid_setting_in_one_line(
    tmp_path: Path, args: list[str], toml: str, code: int, words: list[str]
):
    if toml:
        args = [*args, "--config", config_file(tmp_path, toml)]

    ended, stderr = tiflow(*args, cwd=tmp_path)

    assert ended == code, stderr
    assert len(stderr.strip().splitlines()) == 1, stderr
    assert all(word in stderr for word in words), stderr


@pytest.mark.parametrize(
    "case", ["master --addr", "master --http-addr", "master --raft-port", "executor --addr", "executor --http-addr"]
)
def test_a_port_in_use_is_named_and_systemd_would_try_again(tmp_path: Path, case: str):
    service, option = case.split()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        options = {name: f"127.0.0.1:{free_port()}" for name in ("--addr", "--http-addr")}
        options[option] = port if option == "--raft-port" else f"127.0.0.1:{port}"
        others = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        if service == "executor":
            options["--join"] = others[0]
        elif option == "--raft-port":
            options["--peers"] = ",".join([options["--addr"], *others])

        code, stderr = tiflow(
            service, "--insecure", *(f"{name}={one}" for name, one in options.items()), cwd=tmp_path
        )

    unit = (REPOSITORY / f"deployments/engine/systemd/tiflow-{service}.service").read_text()
    assert code == 7, stderr
    assert "\nRestartPreventExitStatus=2 5\n" in unit
    assert f"{port}: is in use" in stderr.splitlines()[-1]
    assert "Traceback" not in stderr


@pytest.mark.parametrize("args", [["master", "--http-addr", ""], ["executor", "--join", "127.0.0.1:1"]])
def test_the_error_names_a_data_directory_that_cannot_be_created(tmp_path: Path, args: list[str]):
    (tmp_path / "file").write_text("not a directory")
    directory = tmp_path / "file" / "data"
    code, stderr = tiflow(*args, "--data-dir", str(directory), cwd=tmp_path)

    assert code == 5, stderr
    assert str(directory) in stderr.splitlines()[-1]
    assert "Traceback" not in stderr


def test_two_masters_cannot_use_the_same_data_directory(tmp_path: Path):
    with Cluster(masters=1, executors=0, data_dir=tmp_path) as cluster:
        code, stderr = tiflow(
            "master",
            "--addr",
            f"127.0.0.1:{free_port()}",
            "--http-addr",
            "",
            "--data-dir",
            str(cluster.data_dir("m1")),
            cwd=tmp_path,
        )

    assert code == 5, stderr
    assert str(cluster.data_dir("m1")) in stderr.splitlines()[-1]


def test_a_missing_master_is_reported_at_once(tmp_path: Path):
    code, stderr = tiflow("--master-addrs", "127.0.0.1:1", "job", "list", cwd=tmp_path)

    assert code == 7
    assert len(stderr.strip().splitlines()) == 1, stderr
    assert "127.0.0.1:1" in stderr
    assert "check these addresses" in stderr


@pytest.mark.tier(3)
def test_two_executors_cannot_have_the_same_name(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(
        masters=1, executors=1, master_config={"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
    )

    code, stderr = tiflow(
        "executor",
        "--join",
        cluster.master_addrs,
        "--name",
        "e1",
        "--addr",
        f"127.0.0.1:{free_port()}",
        "--data-dir",
        str(cluster.directory / "other"),
        cwd=cluster.directory,
    )

    assert code == 4, stderr
    assert "e1" in stderr.splitlines()[-1]


@pytest.mark.mysql
def test_jobs_are_in_mysql_with_their_counts(new_cluster: Callable[..., Cluster], mysql: Server):
    url = mysql.create_database("cluster")
    cluster = new_cluster(metadata_url=url)
    client = cluster.client()
    good = start_command(client, ["true"], count=5, id="good")
    bad = start_command(client, ["false"], count=1, id="bad")
    client.job("bad").cancel()
    good.wait(timeout=60)
    cluster.kill(cluster.wait_leader())
    bad.wait(timeout=60)
    engine = sa.create_engine(url)

    def rows() -> dict[str, tuple[str, int, int]]:
        with engine.connect() as connection:
            found = connection.execute(sa.text("SELECT id, state, total, succeeded FROM jobs"))
            return {id: (state, total, succeeded) for id, state, total, succeeded in found}

    eventually(lambda: sa.inspect(engine).has_table("jobs"))  # jobs do not wait for the migrations
    eventually(lambda: rows() == {"good": ("succeeded", 5, 5), "bad": (bad.info().state, 1, 0)})
    engine.dispose()


def test_jobs_run_while_the_database_does_not_answer(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=1, executors=1, metadata_url="mysql+pymysql://tiflow:hunter2@127.0.0.1:1/tiflow")

    assert start_command(cluster.client(), ["true"]).wait(timeout=60).state == "succeeded"

    eventually(lambda: "metadata_unavailable" in cluster.log("m1"))
    assert "hunter2" not in cluster.log("m1")
