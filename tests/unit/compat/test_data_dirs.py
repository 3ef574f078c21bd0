"""The shipped settings keep their data in a lasting directory, and never start empty beside older data."""

import re
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tiflow.compat import data_dirs
from tiflow.config.executor import load_executor
from tiflow.config.master import load_master
from tiflow.errors import FailedPrecondition

SHIPPED = Path(__file__).parents[3] / "deployments/engine/docker-compose/config"
LOADERS = {"master": load_master, "executor": partial(load_executor, join="127.0.0.1:1")}


@pytest.mark.parametrize(("role", "stored"), [("master", "raft/identity.json"), ("executor", "executor.json")])
def test_old_data_must_move_to_the_home_directory(role: str, stored: str, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "my home"))
    monkeypatch.setattr(data_dirs, "OLD_PARENT", str(tmp_path / "df"))
    load = partial(LOADERS[role], str(SHIPPED / f"{role}.toml"))
    new, old = tmp_path / "my home/.local/share/tiflow" / role, tmp_path / "df" / role
    assert load().data_dir == str(new)

    (old / stored).parent.mkdir(parents=True)
    (old / stored).touch()
    with pytest.raises(FailedPrecondition, match="a reboot may delete") as refusal:
        load()
    assert load(data_dir=str(old)).data_dir == str(old)

    subprocess.run(["sh", "-c", re.findall("`(.*)`", str(refusal.value))[0]], check=True)
    assert (Path(load().data_dir) / stored).exists()
