"""An application's own environment: tiflow-client at its lower bounds, beside libraries that the servers refuse."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.system.clients.client_only import CLIENT, runner

pytestmark = pytest.mark.tier(3)

PINS = ("sqlalchemy==1.4.54",)
APP = """
import celery, sqlalchemy

app = celery.Celery(broker="tiflow://shop", backend="db+sqlite:///{results}")

@app.task(bind=True)
def version(self):
    if not self.request.retries:
        raise self.retry(countdown=0)  # so that the worker sends a task too
    return sqlalchemy.__version__
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("venv")
    uv = Path(sys.executable).with_name("uv")
    subprocess.run([uv, "venv", "--quiet", "--python", sys.executable, directory], check=True)
    install = [uv, "pip", "install", "--quiet", "--compile-bytecode", "--python", directory / "bin/python"]
    lowest = ["--resolution=lowest-direct", "--requirement", CLIENT / "pyproject.toml", "--extra=celery"]
    subprocess.run([*install, *lowest, *PINS], check=True)
    subprocess.run([*install, "--reinstall-package=tiflow-client", f"{CLIENT}[celery]", *PINS], check=True)
    return directory


def test_the_client_works_with_its_lowest_dependencies(environment: Path, tmp_path: Path):
    with Cluster(masters=1, executors=1, slots=2, tls=True) as cluster:
        done = runner(cluster, tmp_path, environment / "bin/python", PYTHONPATH="")("main.py")

    assert done.returncode == 0, done.stderr


def test_a_development_cluster_runs_celery_tasks_in_the_active_environment(environment: Path, tmp_path: Path):
    root, data = tmp_path / "shop", tmp_path / "data"
    root.mkdir()
    (root / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\ncelery = "shop:app"\n')
    (root / "shop.py").write_text(APP.format(results=tmp_path / "results.db"))
    env = os.environ | {"VIRTUAL_ENV": str(environment), "XDG_CONFIG_HOME": str(tmp_path / "config")}
    argv = [sys.executable, "-P", "-m", "tiflow", "dev", "--data-dir", data, "--port-base=0"]
    log = tmp_path / "dev.log"

    with log.open("w") as output, subprocess.Popen(argv, cwd=root, env=env, stdout=output, stderr=output) as dev:
        try:
            eventually(lambda: "app shop: version" in log.read_text(), within_s=180)
            addresses = json.loads((data / "dev.json").read_text())["master_addrs"]
            printed = subprocess.check_output(
                [environment / "bin/python", "-c", "import shop; print(shop.version.delay().get())"],
                cwd=root,
                env=env | {"TIFLOW_MASTER_ADDRS": addresses, "PYTHONPATH": ""},
                text=True,
                timeout=120 * SLOWDOWN,
            )
        finally:
            dev.terminate()
            print(log.read_text())

    assert printed == "1.4.54\n"
