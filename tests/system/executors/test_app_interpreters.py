"""A deployed app runs in the interpreter of its environment, which starts with the app's variables."""

import ctypes
import os
import shutil
import sys
import venv
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import pythons
from tests.support.apps import write_app
from tests.support.cluster import Cluster
from tests.support.wheels import make_wheel
from tiflow.errors import InvalidArgument
from tiflow.python.pickling.versions import PYTHON

pytestmark = pytest.mark.production

WAIT_S = 120
TASKS = """
import ctypes, multiprocessing, os, subprocess, sys
from importlib.util import find_spec

@tiflow.task
def look(library=""):
    if library:
        ctypes.CDLL(library)
    return {
        "python": "%d.%d" % sys.version_info[:2],
        "is_own": sys.orig_argv[0] == f"{os.environ.get('VIRTUAL_ENV')}/bin/python",
        "optimize": sys.flags.optimize,
        "hash": hash("key"),
        "packages": [name for name in ("shop", "grpc") if find_spec(name)],
    }

@tiflow.task(calls_per_worker=4)
async def shared():
    return look()

def source():
    return tiflow.__file__

@tiflow.task
def nested():
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(source) == source()
    for python in {sys.executable, os.environ.get("BARE_PYTHON", sys.executable)}:
        subprocess.run([python, "-c", "import tiflow; tiflow.current()"], check=True)
    if "FULL_PYTHON" in os.environ:
        assert subprocess.check_output([os.environ["FULL_PYTHON"], "-m", "tiflow", "--version"])
        assert sys.is_instrumented
    return tiflow.task(lambda: look()).submit().result()

@tiflow.workflow
def flow():
    return look.options(retries=1).submit().result()
"""


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("wheels")
    make_wheel(directory, "shop", "1")
    make_wheel(directory, "msgspec", "0.1")
    return directory


@pytest.fixture(scope="module")
def cluster(wheels: Path) -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=2, executor_config={"packages": {"wheels": str(wheels)}}) as cluster:
        yield cluster


def deploy(cluster: Cluster, directory: Path, settings: str) -> tuple[str, ...]:
    return cluster.client().apps.deploy(write_app(directory / "app", TASKS, settings=settings)).warnings


def call(cluster: Cluster, function: str, *args: object) -> Any:
    return cluster.client().function(f"shop/{function}").start(*args).result(WAIT_S)


def seen_by_all_calls(cluster: Cluster) -> Any:
    seen = call(cluster, "look")
    assert [call(cluster, name) for name in ("shared", "nested", "flow")] == 3 * [seen]
    return seen


@pytest.mark.parametrize("settings", ["", "fork = false", 'packages = ["shop"]', 'packages = ["shop", "msgspec"]'])
def test_the_variables_that_a_process_reads_at_its_start_take_effect(cluster: Cluster, tmp_path: Path, settings: str):
    ctypes.CDLL("libz.so.1")
    maps = Path("/proc/self/maps").read_text().split()
    shutil.copy(next(path for path in maps if "/libz.so" in path), tmp_path / "libvendor.so")
    (tmp_path / "msgspec.py").touch()  # it must not shadow the worker's own import
    env = f'LD_LIBRARY_PATH = "{tmp_path}", PYTHONOPTIMIZE = "2", PYTHONPATH = "{tmp_path}"'
    deploy(cluster, tmp_path, f"env = {{ {env} }}\n{settings}")

    assert call(cluster, "look", "libvendor.so")["optimize"] == 2


@pytest.mark.parametrize("fork", ["true", "false"])
def test_every_kind_of_call_runs_in_an_environment_built_offline(cluster: Cluster, tmp_path: Path, fork: str):
    deploy(cluster, tmp_path, "")
    plain = call(cluster, "look")

    venv.create(tmp_path / "bare", symlinks=True)
    settings = f'packages = ["shop"]\nfork = {fork}\nenv.BARE_PYTHON = "{tmp_path}/bare/bin/python"'
    settings += f'\nenv.FULL_PYTHON = "{sys.executable}"\nenv.PYTHONPATH = "lib:{tmp_path}"'
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.is_instrumented = True")
    assert deploy(cluster, tmp_path, settings) == ()

    assert seen_by_all_calls(cluster) == plain | {"is_own": True, "packages": ["shop"]}


def test_an_environment_without_the_client_runs_in_the_executors_python(cluster: Cluster, tmp_path: Path):
    venv.create(tmp_path / "venv", symlinks=True)
    deploy(cluster, tmp_path, f'packages = "{tmp_path}/venv"')

    seen = seen_by_all_calls(cluster)

    assert (seen["is_own"], seen["python"]) == (False, PYTHON)


def test_the_deploy_says_how_to_provide_a_missing_python(cluster: Cluster, tmp_path: Path):
    with pytest.raises(InvalidArgument, match=r'requires-python = ">=3.99".* link it into /usr/local/bin'):
        deploy(cluster, tmp_path, 'packages = ["shop"]\n[project]\nrequires-python = ">=3.99"')


def test_the_deploy_says_what_an_environment_of_another_python_lacks(cluster: Cluster, tmp_path: Path):
    venv.create(tmp_path / "venv", symlinks=True)
    (tmp_path / f"venv/lib/python{PYTHON}").rename(tmp_path / "venv/lib/python3.99")

    with pytest.raises(InvalidArgument, match="it lacks cloudpickle; install tiflow-client there"):
        deploy(cluster, tmp_path, f'packages = "{tmp_path}/venv"')


@pytest.mark.tier(3)
def test_a_built_environment_follows_requires_python_and_outlives_its_interpreter(new_cluster, tmp_path: Path):
    other = "3.13" if sys.version_info[:2] != (3, 13) else "3.12"
    installed = pythons.python_of(other).parents[1]
    for name in ("first", "second"):
        (tmp_path / name / "bin").mkdir(parents=True)
        (tmp_path / name / "lib").symlink_to(installed / "lib")
        shutil.copy(installed / "bin/python", tmp_path / name / f"bin/python{other}")
    env = {"PATH": f"{tmp_path}/first/bin:{tmp_path}/second/bin:{os.defpath}"}
    cluster = new_cluster(masters=1, executors=1, slots=2, executor_config={"env": env})
    settings = f'packages = []\n[project]\nrequires-python = "=={other}.*"'
    deploy(cluster, tmp_path, settings)

    assert seen_by_all_calls(cluster)["python"] == other
    shutil.rmtree(tmp_path / "first")
    assert call(cluster, "look")["python"] == other


@pytest.mark.tier(3)
def test_tiflows_dependencies_come_from_the_executors_index_if_the_app_names_an_index(new_cluster, tmp_path: Path):
    other = "3.13" if sys.version_info[:2] != (3, 13) else "3.12"
    env = {"PATH": f"{pythons.python_of(other).parent}:{os.defpath}"}
    unreachable = {"index-url": "http://127.0.0.1:1/mirror"}  # the error shows which index was asked
    cluster = new_cluster(masters=1, executors=1, executor_config={"env": env, "packages": unreachable})
    (tmp_path / "app").mkdir()
    (tmp_path / "app/requirements.txt").write_text("--index-url http://127.0.0.1:1/own")

    with pytest.raises(InvalidArgument, match=r"tiflow needs msgspec==.*/mirror/msgspec"):
        deploy(cluster, tmp_path, f'packages = "requirements.txt"\n[project]\nrequires-python = "=={other}.*"')
