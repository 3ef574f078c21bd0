"""Tests of run-engine.sh: its docker commands and its error messages.

The tests use a fake docker, which logs its calls. docker-compose is real as far as it only reads files; the commands
that need an engine are fake. `make test-all ONLY=docker` uses a real engine.
"""

import os
import shutil
import socket
from pathlib import Path

import pytest

from tests.system.deploy.tools import ENGINE, REPOSITORY, run, tool
from tiflow.client.contexts import Context, read_config
from tiflow.client.target import choose
from tiflow.raft.storage.identity import Identity, save_identity

COMPOSE = ENGINE / "docker-compose"
SCRIPT = str(ENGINE / "run-engine.sh")
DOCKER = r"""#!/bin/sh
echo "docker $*" >>"$FAKE/calls"
case "$1 $2" in
version*) test ! -e "$FAKE/down" ;;
"image inspect") grep -qx "$3" "$FAKE/images" ;;
"pull --quiet") echo "Error: no registry here" >&2; exit 1 ;;
"ps --all") case $* in *tiflow.data*) cat "$FAKE/data" ;; *) cat "$FAKE/services" ;; esac ;;
inspect*) cat "$FAKE/ports" ;;
"run --rm") cat "$FAKE/identity.json" ;;
"compose version") test -e "$FAKE/plugin" ;;
compose*) shift; exec docker-compose "$@" ;;
esac
"""
DOCKER_COMPOSE = r"""#!/bin/sh
echo "docker-compose $*" >>"$FAKE/calls"
case " $* " in
*" version "*) cat "$FAKE/version" ;;
*" up --help "*) cat "$FAKE/help" ;;
*" config "*) exec "$COMPOSE_REAL" "$@" ;;
*" up "*) test ! -e "$FAKE/not-ready" ;;
*" ps --all --format "*)
    echo "prepare running healthy"
    echo "server-master-0 $(cat "$FAKE/master")"
    echo "executor-0 running healthy" ;;
*" cat /keys/"*.token*) cat "$FAKE/token" ;;
*" cat /keys/ca.pem "*) echo CA ;;
*" logs "*) echo "some logs: $*" ;;
*" executor list --json"*) for i in 1 2 3 4; do echo '"state":"alive"'; done ;;
esac
"""


PORTS = (10240, 10250, 11240, 11250, 12240, 12250, 3000, 9090)  #: that the files of docker-compose publish


class FakeDocker:
    """Fake `docker` and `docker-compose` programs, whose state is in the files of a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        for name, text in (("docker", DOCKER), ("docker-compose", DOCKER_COMPOSE)):
            (directory / "bin").mkdir(exist_ok=True)
            (directory / "bin" / name).write_text(text)
            (directory / "bin" / name).chmod(0o755)
        self.set_state(
            version="5.6.1",
            help="--wait-timeout",
            images="dataflow:test\nmysql:8.4",
            services="",
            data="",
            token="tf_secret",
            master="running unhealthy",
            # as if the cluster itself used them: other processes on this machine may do so
            ports="\n".join(f'"HostPort":"{port}"' for port in PORTS),
        )
        (directory / "calls").touch()

    def set_state(self, **files: str) -> None:
        for name, text in files.items():
            (self.directory / name.replace("_", "-")).write_text(text + "\n" if text else "")

    def calls(self, word: str) -> list[str]:
        """Return the calls that contain a word."""
        return [line for line in (self.directory / "calls").read_text().splitlines() if f" {word}" in line]

    def run_engine(
        self, *argv: str, cwd: Path = COMPOSE, script: str = SCRIPT, **environment: str
    ) -> tuple[int, str]:
        """Run run-engine.sh, and return its exit code and its output."""
        known = {name: value for name, value in os.environ.items() if not name.startswith(("TIFLOW_", "COMPOSE_"))}
        own = {
            "PATH": f"{self.directory / 'bin'}:{os.environ['PATH']}",
            "FAKE": str(self.directory),
            "XDG_CONFIG_HOME": str(self.directory / "config"),
            "COMPOSE_REAL": tool("venv/bin/docker-compose"),
        }
        done = run("bash", script, *argv, cwd=cwd, env=known | own | environment)
        return done.returncode, done.stdout + done.stderr

    def rejection(self, *argv: str, cwd: Path = COMPOSE, **environment: str) -> str:
        """Run run-engine.sh, which must do nothing but print one error message. Returns the message."""
        code, output = self.run_engine(*argv, cwd=cwd, **environment)
        assert code == 1, output
        assert output.startswith("run-engine.sh: "), output
        assert len(output.splitlines()) == 1, output
        assert not self.calls("up --detach")
        return output


@pytest.fixture
def docker(tmp_path: Path) -> FakeDocker:
    return FakeDocker(tmp_path)


def test_a_file_is_searched_in_the_current_directory_and_then_in_the_repository(docker: FakeDocker, tmp_path: Path):
    from_root = docker.run_engine(
        "deploy", "./deployments/engine/docker-compose/3m3e.yaml", script="../run-engine.sh"
    )
    here = docker.run_engine("deploy", "3m3e.yaml")
    nowhere = docker.run_engine("deploy", "3m3e.yaml", cwd=tmp_path)

    for code, output in (from_root, here):
        assert code == 0, output
        assert "The cluster is ready" in output
        assert "removing" not in output
    for call in docker.calls("up --detach"):
        assert f"-f {COMPOSE / '3m3e.yaml'} up --detach --remove-orphans --wait --wait-timeout 120" in call
    assert len(docker.calls("up --detach")) == 2
    assert nowhere[0] == 1
    assert "3m3e.yaml: file not found here or in" in nowhere[1]


def test_the_token_for_clients_is_saved_privately_and_removed_with_the_cluster(docker: FakeDocker, tmp_path: Path):
    tokens = tmp_path / "config/tiflow/tokens"

    _, output = docker.run_engine("deploy", "3m1e.yaml")

    assert f"{tokens}/127.0.0.1:10240\n" in output
    assert "tf_secret" not in output
    for port in (10240, 11240, 12240):
        file = tokens / f"127.0.0.1:{port}"
        assert (file.read_text(), file.stat().st_mode & 0o777) == ("tf_secret\n", 0o600)
        assert Path(f"{file}.ca.pem").read_text() == "CA\n"

    (tokens / "127.0.0.1:10240").write_text("of another cluster")
    assert docker.run_engine("stop", "3m1e.yaml")[0] == 0
    assert sorted(path.name for path in tokens.iterdir()) == ["127.0.0.1:10240", "127.0.0.1:10240.ca.pem"]


@pytest.fixture
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file of contexts, which the script and the client in this process share."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("TIFLOW_MASTER_ADDRS", raising=False)
    (tmp_path / "config/tiflow").mkdir(parents=True)
    return tmp_path / "config/tiflow/config.toml"


def test_clients_use_all_masters_until_the_cluster_is_stopped(docker: FakeDocker, contexts: Path):
    docker.run_engine("deploy", "3m1e.yaml")
    _, output = docker.run_engine("deploy", "3m1e.yaml")

    name, context = choose(Context())
    assert context.master_addrs == ("127.0.0.1:10240", "127.0.0.1:11240", "127.0.0.1:12240")
    assert Path(context.token_file).read_text() == "tf_secret\n"
    assert Path(context.ca_path).read_text() == "CA\n"
    assert f"Saved the context {name} in {contexts}" in output

    _, output = docker.run_engine("stop", "3m1e.yaml")

    assert f"Removed the context {name}" in output
    assert choose(Context()) == ("", Context(("127.0.0.1:10240",)))


def test_the_contexts_of_the_user_are_kept(docker: FakeDocker, contexts: Path, tmp_path: Path):
    before = 'current-context = "prod"\n\n[contexts.prod]  # like [contexts.compose-tiflow]\n'
    before += 'master-addrs = ["ip0:10240"]\n'
    later = '# added later\n[contexts.compose-tiflow-2]\nmaster-addrs = ["ip1:10240"]\n'
    contexts.symlink_to(tmp_path / "dotfile")
    contexts.write_text(before)

    _, output = docker.run_engine("deploy", "1m1e.yaml")

    assert "tiflow config set-context compose-tiflow --use" in output
    assert read_config().current_context == "prod"
    assert read_config().get("compose-tiflow").master_addrs == ("127.0.0.1:10240",)

    contexts.write_text(contexts.read_text() + later)
    docker.run_engine("stop", "1m1e.yaml")

    assert contexts.read_text() == f"{before}\n{later}"
    assert contexts.is_symlink()


def test_a_file_of_contexts_that_a_new_table_would_break_is_not_changed(docker: FakeDocker, contexts: Path):
    inline = 'contexts = {prod = {master-addrs = ["ip0:10240"]}}\n'
    contexts.write_text(inline)

    code, output = docker.run_engine("deploy", "1m1e.yaml")

    assert (code, contexts.read_text()) == (0, inline)
    assert "tiflow config set-context compose-tiflow --master-addrs 127.0.0.1:10240" in output


def test_services_that_are_not_in_the_file_are_removed_and_listed(docker: FakeDocker):
    docker.set_state(services="server-master-0\nmysql\nprepare\nexecutor-0\nexecutor-1\ngrafana")

    code, output = docker.run_engine("deploy", "1m1e.yaml")

    assert (code, output.splitlines()[0]) == (0, "removing services that are not in 1m1e.yaml: executor-1 grafana")
    assert len(docker.calls("up --detach --remove-orphans")) == 1


@pytest.mark.parametrize("file", ["1m1e.yaml", "3m1e.yaml"])
def test_a_change_of_the_number_of_masters_is_rejected(docker: FakeDocker, file: str):
    masters = 3 if file == "1m1e.yaml" else 1
    docker.set_state(services="\n".join(f"server-master-{number}" for number in range(masters)))

    output = docker.rejection("deploy", file)

    assert "deploy a file with the same masters" in output
    assert "rm -rf" not in output


@pytest.mark.parametrize(("masters", "same", "other"), [(1, "1m3e.yaml", "3m1e.yaml"), (3, "3m3e.yaml", "1m1e.yaml")])
def test_the_data_of_another_number_of_masters_is_rejected(docker: FakeDocker, masters: int, same: str, other: str):
    members = tuple(f"server-master-{number}:10240" for number in range(masters))
    save_identity(docker.directory, Identity(cluster_id="c", name=members[0], members=members))

    output = docker.rejection("deploy", other, TIFLOW_DATA="/srv/tiflow")

    assert f"`{SCRIPT} stop {other} && sudo rm -rf /srv/tiflow`" in output
    assert docker.run_engine("deploy", same)[0] == 0


def test_a_deployed_cluster_keeps_its_data_directory(docker: FakeDocker):
    docker.set_state(services="server-master-0", data="\n/srv/tiflow\n")

    assert "set TIFLOW_DATA=/srv/tiflow" in docker.rejection("deploy", "1m1e.yaml")
    assert "must be an absolute path" in docker.rejection("deploy", "1m1e.yaml", TIFLOW_DATA="data")
    assert docker.run_engine("deploy", "1m1e.yaml", TIFLOW_DATA="/srv/tiflow")[0] == 0


def test_an_old_docker_compose_is_rejected_unless_the_plugin_is_installed(docker: FakeDocker):
    docker.set_state(version="1.29.2")
    assert "docker-compose 1.29.2 is too old, 2.17 or newer" in docker.rejection("deploy", "1m1e.yaml")
    assert "docker-compose 1.29.2 is too old, 2.17 or newer" in docker.rejection("stop", "1m1e.yaml")

    docker.set_state(version="v2.3.3", help="--wait")
    assert "is too old, 2.17 or newer" in docker.rejection("deploy", "1m1e.yaml")

    docker.set_state(version="1.29.2", help="--wait-timeout", plugin="yes")
    code, output = docker.run_engine("deploy", "1m1e.yaml")
    assert code == 0, output
    assert "\n  docker compose -f " in output


def test_a_port_in_use_is_reported_unless_the_cluster_itself_uses_it(docker: FakeDocker, tmp_path: Path):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        file = tmp_path / "own.yaml"
        service = f'{{image: "dataflow:test", ports: ["127.0.0.1:{port}:10240"]}}'
        file.write_text(f"services:\n  server-master-0: {service}\n")

        assert f"port {port} of this machine is in use: stop the process that is using it" in docker.rejection(
            "deploy", str(file)
        )
        docker.set_state(services="server-master-0", ports=f'"HostPort":"{port}"')
        code, output = docker.run_engine("deploy", str(file))

    assert code == 0, output


def test_missing_requirements_are_reported_with_a_remedy(docker: FakeDocker, tmp_path: Path):
    (tmp_path / "broken.yaml").write_text("services: [\n")
    (tmp_path / "other.yaml").write_text("services: {web: {image: nginx}}\n")
    assert "name a file" in docker.rejection("deploy")
    assert "READY_S = soon: must be a whole number" in docker.rejection("deploy", "1m1e.yaml", READY_S="soon")
    assert "has no service server-master-0" in docker.rejection("deploy", "other.yaml", cwd=tmp_path)
    assert "cannot read broken.yaml" in docker.run_engine("deploy", "broken.yaml", cwd=tmp_path)[1]
    assert "no cluster is deployed: run-engine.sh deploy" in docker.rejection("logs")
    docker.set_state(images="dataflow:test")
    code, output = docker.run_engine("deploy", "1m1e.yaml")
    assert code == 1
    assert "there is no image mysql:8.4, and it cannot be pulled (Error: no registry here)" in output
    assert "TIFLOW_MYSQL_IMAGE" in output
    docker.set_state(images="")
    assert "there is no image dataflow:test: build it with `run-engine.sh build`" in docker.rejection(
        "deploy", "1m1e.yaml"
    )
    docker.set_state(down="yes")
    for command in (["deploy", "1m1e.yaml"], ["stop", "1m1e.yaml"], ["logs"], ["build"], ["build-local"]):
        assert "the docker daemon is not responding (unix:///none): start it" in docker.rejection(
            *command, DOCKER_HOST="unix:///none"
        )
    assert docker.run_engine("dance")[0] == 2


def test_missing_programs_are_reported(docker: FakeDocker, tmp_path: Path):
    basics = tmp_path / "basics"
    basics.mkdir()
    for program in ("bash", "dirname", "readlink", "cat"):
        (basics / program).symlink_to(str(shutil.which(program)))
    without_docker = docker.rejection("stop", "1m1e.yaml", PATH=str(basics))
    (basics / "docker").symlink_to(tmp_path / "bin" / "docker")
    without_compose = docker.rejection("stop", "1m1e.yaml", PATH=str(basics))

    assert "docker is not installed: see https://" in without_docker
    assert "docker-compose is not installed: see https://" in without_compose


def test_if_a_cluster_does_not_become_ready_the_logs_of_unhealthy_services_are_shown(docker: FakeDocker):
    docker.set_state(not_ready="yes")

    code, output = docker.run_engine("deploy", "1m1e.yaml", READY_S="7")

    assert code == 1
    assert "some logs: " in output
    assert "--tail 3 server-master-0" in output
    assert "--tail 3 executor-0" not in output
    assert "--tail 3 prepare" not in output
    assert "READY_S = 7 s" in output.splitlines()[-1]
    assert "rm -rf" not in output, "a master is running"
    docker.set_state(master="restarting")
    assert "sudo rm -rf /tmp/df/master" in docker.run_engine("deploy", "1m1e.yaml")[1]


def test_logs_work_without_a_file(docker: FakeDocker):
    docker.set_state(services="server-master-0")

    code, output = docker.run_engine("logs")

    assert code == 0, output
    assert docker.calls("logs --follow") == ["docker-compose -p tiflow logs --follow"]


def test_shell_scripts_pass_shellcheck():
    scripts = [*REPOSITORY.glob("scripts/*.sh"), *ENGINE.rglob("*.sh"), *(REPOSITORY / "tests").rglob("*.sh")]
    done = run(
        tool("venv/bin/shellcheck"), *map(str, scripts), str(REPOSITORY / ".ci/run"), str(ENGINE / "docker/tiflow")
    )
    assert done.returncode == 0, done.stdout
