"""Masters, executors and clients refuse credentials that another user of the machine could have planted."""

import os
import subprocess
from pathlib import Path

import pytest

from tiflow.cli.admin.restore import restore
from tiflow.config.security import MasterSecurity, TokenConfig
from tiflow.config.settings import is_temporary, prepare_data_dir
from tiflow.errors import FailedPrecondition
from tiflow.security import tokens
from tiflow.security.files import write_file

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SUDO_UID", raising=False)
    subprocess.run("mkdir -p df/m/tls other; touch df/m/admin-token df/m/tls/ca.pem", shell=True, check=True)
    return lambda script: subprocess.run(["sh", "-ec", script], check=True)


@pytest.mark.parametrize(
    "script",
    [
        "chown 12345 df",
        "chown 12345 df/m",
        "chown 12345 df/m/admin-token",
        "chown 12345 df/m/tls/ca.pem",
        "mkdir df/m/raft; chown 12345 df/m/raft",
        "chmod 777 df",
        "chmod 666 df/m/admin-token",
        "rm -r df/m; chown 12345 df",
        "mv df/m other; ln -s ../other/m df/m; chown -h 12345 df/m",
        "mv df/m other; ln -s ../other/m df/m; chown 12345 other",
        "ln -s /nowhere df/m/join-token; chown -h 12345 df/m/join-token",
    ],
)
def test_a_prepared_data_directory_is_refused(shell, script: str):
    shell(script)
    with pytest.raises(FailedPrecondition, match=r"another user|all users"):
        prepare_data_dir("df/m")


@pytest.mark.parametrize(
    "script",
    [
        "chmod 1777 df",
        "chmod 777 df/m",
        "chgrp -R 10001 df; chmod -R g+rwXs df",  # fsGroup of Kubernetes
        "mv df/m other; ln -s ../other/m df/m",
    ],
)
def test_usual_places_are_accepted(shell, script: str):
    shell(script)
    assert prepare_data_dir("df/m").stat().st_mode & 0o077 == 0


def test_the_user_who_has_called_sudo_is_trusted(shell, monkeypatch: pytest.MonkeyPatch):
    shell("chown 12345 df")
    monkeypatch.setenv("SUDO_UID", "12345")
    prepare_data_dir("df/m")


def test_a_planted_file_in_the_settings_is_refused(shell):
    shell("chown 12345 df/m/admin-token")
    with pytest.raises(FailedPrecondition, match=r"security\.tokens\.file"):
        MasterSecurity(tokens=(TokenConfig(name="ops", role="admin", file="df/m/admin-token"),)).check_owners()


def test_a_client_refuses_a_planted_token_and_ca(shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for name in tokens.TOKEN_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    for path in (tokens.saved_token_path("a:1"), Path(tokens.saved_ca_path("a:1"))):
        write_file(path, tokens.new_token().encode())
    assert tokens.ClientToken(["a:1"]).get("a:1")
    shell("chown 12345 tiflow/tokens")
    with pytest.raises(FailedPrecondition, match="another user"):
        tokens.ClientToken(["a:1"]).get("a:1")
    with pytest.raises(FailedPrecondition, match="another user"):
        tokens.find_saved_ca(["a:1"])


def test_only_a_directory_below_tmp_is_temporary():
    assert [is_temporary(path) for path in ("/tmp/df/master", "/tmpfoo", "/var/lib/tiflow")] == [True, False, False]


def test_a_restore_refuses_a_prepared_data_directory(shell):
    shell("chown 12345 df")
    with pytest.raises(FailedPrecondition, match="another user"):
        restore.main(["backup", "--data-dir", "df/m", "--advertise-addr", "127.0.0.1:1"], standalone_mode=False)
