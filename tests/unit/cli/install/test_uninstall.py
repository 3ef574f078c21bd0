"""`install.sh uninstall` asks before it takes the majority from other masters."""

import os
import re
import runpy
import subprocess
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from tiflow.cli.install import services, settings
from tiflow.views.records import MasterInfo

SCRIPT = Path(__file__).parents[4] / "deployments/engine/install.sh"
ROLES = {"L": "leader", "f": "follower", "c": "candidate", "-": "unreachable"}


@pytest.mark.parametrize(
    ("roles", "is_needed"),
    [("L", False), ("Lff", False), ("Lf-", True), ("fL", True), ("c--", False), ("Lfff-", False), ("fLf--", True)],
)
def test_a_master_is_needed_if_the_others_have_no_majority(
    monkeypatch: pytest.MonkeyPatch, roles: str, is_needed: bool
):
    leader = f"m{roles.index('L')}" if "L" in roles else ""
    client = MagicMock()
    client.__enter__().admin.raft_status.return_value = [
        MasterInfo(f"m{at}", f"m{at}:1", role=ROLES[role], leader=leader, error="down" * (role == "-"))
        for at, role in enumerate(roles)
    ]
    monkeypatch.setattr(services, "connect", lambda host: client)
    monkeypatch.setattr(settings, "read_master", lambda host: Mock(advertise_addr="m0:1"))

    with pytest.raises(SystemExit, match="no majority") if is_needed else nullcontext():
        runpy.run_module("tiflow.cli.install.uninstall", run_name="__main__")


@pytest.mark.parametrize(
    ("variables", "answer", "error"),
    [
        ("", None, "add --yes"),
        ("", "\n", "not confirmed"),
        ("", "y\n", ""),
        ("YES=yes", None, ""),
        ("NEEDED=0", None, ""),
        ("STOPPED=1", None, ""),
    ],
)
def test_the_script_asks_before_it_stops_anything(variables: str, answer: str | None, error: str):
    functions = re.findall(r"^(?:fail|confirm_uninstall|uninstall)\(\) \{$.*?^\}$", SCRIPT.read_text(), re.M | re.S)
    machine = """
        set -eu
        PREFIX=/opt/tiflow DELETE_DATA= YES= NEEDED=1 STOPPED=0
        systemctl() { return $STOPPED; }
        /opt/tiflow/current/bin/python() { return $NEEDED; }
        remove_services() { echo stopping; exit; }
        versions() { exit 9; }
        rm() { exit 9; }
    """
    script = "\n".join([*functions, machine, variables, "uninstall"]).replace("/run/systemd/system", "/")
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as typed:
        keys.write((answer or "").encode())
        stdin = typed if answer else subprocess.DEVNULL
        done = subprocess.run(["bash", "-c", script], stdin=stdin, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout) == ((1, "") if error else (0, "stopping\n"))
    assert error in done.stderr
