"""The systems that are compared, and their installation."""

import sys
from typing import NamedTuple

from bench.peers import install, rounds
from bench.peers.catalog import CATALOG as PEERS
from bench.production import delays, work
from tests.support import packages

RABBITMQ_VERSION = "4.2.5"
PREVIOUS_COMMIT = "809bb9031b391a168471805a76afd64ece79f281"  #: release 0.4.0


class Entry(NamedTuple):
    title: str
    adapter: str  #: MODULE:CLASS in `systems`
    measurements: tuple[str, ...]


COMMON = ("idle", "steady", "peak", "burst")
RESULTS = ("call", "results", "arguments", "workflows")
TIFLOW = (*COMMON, *RESULTS, "failover", "result_burst", "beside")
WORKERS = ("flood", "large")
ON_TIFLOW = "celery_on_tiflow:CeleryOnTiflow"
CATALOG = {
    "tiflow": Entry("tiflow", "tiflow:Tiflow", (*TIFLOW, *WORKERS, "ids", "loop", "many")),
    "previous": Entry("previous release", "tiflow:Tiflow", TIFLOW),
    "celery-tiflow": Entry("Celery on tiflow", ON_TIFLOW, (*COMMON, *WORKERS, "early")),
    "celery-previous": Entry("Celery on the previous release", ON_TIFLOW, ("idle", "burst")),
    "celery": Entry("Celery on Redis", "celery:Celery", (*COMMON, *WORKERS, "early", "ids", "loop")),
    "rabbitmq": Entry("Celery on RabbitMQ", "celery_on_rabbitmq:CeleryOnRabbitMq", (*COMMON, *WORKERS, "failover")),
    "restate": Entry("Restate", "restate:Restate", (*COMMON, *RESULTS, "ids")),
}


def adapter_of(name: str, measurement: str) -> str:
    """Return the class that starts a system for a measurement, as MODULE:CLASS."""
    adapter = "tiflow:OneLargeExecutor" if measurement == "beside" else CATALOG[name].adapter
    return f"bench.production.systems.{adapter}"


def install_system(name: str, previous: str = PREVIOUS_COMMIT) -> tuple[list[str], dict[str, str]]:
    """Install a system. Return the command that runs its Python, and the variables for that command."""
    if name in ("previous", "celery-previous"):
        return [sys.executable], _install_release(previous)
    if name == "celery-tiflow":
        return [sys.executable], {}
    if name == "rabbitmq":
        return [str(install.python_environment("celery"))], install.conda_package("rabbitmq-server", RABBITMQ_VERSION)
    python, variables = rounds.install_system(name)
    if PEERS[name].is_isolated and not delays.can_delay_network():  # A delayed network is already isolated.
        return [*rounds.OWN_NETWORK, python], variables
    return [python], variables


def install_large_app() -> dict[str, str]:
    """Install the libraries of the large app, once for all systems. Return the variables that select that app."""
    environment = install.python_environment("large-app").parents[1]
    (libraries,) = environment.glob("lib/*/site-packages")
    return {work.LARGE_APP: str(libraries)}


def _install_release(commit: str) -> dict[str, str]:
    directory = install.TOOLS / f"tiflow-{commit}"
    archive, stamp = directory / "source.tar", directory / "installed"
    if not stamp.exists():
        directory.mkdir(parents=True, exist_ok=True)
        packages.run("git", "-C", install.REPOSITORY, "archive", "-o", archive, commit, "tiflow", "tests")
        packages.run("tar", "-xf", archive, "-C", directory)
        packages.run(sys.executable, "-m", "compileall", "-q", directory / "tiflow")
        archive.unlink()
        stamp.touch()
    return {"PYTHONPATH": f"{directory}:{install.REPOSITORY}"}
