"""Runs the systems in turns. Each trial has new processes and a time limit, and leaves nothing behind."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench import processes
from bench.peers import install, trial
from bench.peers.catalog import CATALOG
from bench.peers.measurements import CLIENTS, MEASUREMENTS, TOO_LATE
from bench.trials import OUTPUT, Figures
from tests.support import packages
from tests.support.leftovers import remove_cgroup

TRIAL_S_MAX = 300
STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
LOOPBACK_UP = 'PATH="$PATH:/usr/sbin" ip link set lo up && exec "$@"'
OWN_NETWORK = ("unshare", "--map-root-user", "--net", "sh", "-c", LOOPBACK_UP, "sh")
#: /tmp may be in memory, where fsync is free. Only in /var/lib does the sandbox hide its data, as in production.
SCRATCH = "/var/lib" if os.geteuid() == 0 else "/var/tmp"


def measure(names: Sequence[str], selected: Sequence[str], rounds: int) -> dict[str, list[Figures]]:
    """Install and measure systems. Return the figures of each round by the name of the system."""
    own_descendants()
    results: dict[str, list[Figures]] = {name: [] for name in names}
    installed = {}
    for name in names:
        try:
            installed[name] = install_system(name)
        except packages.InstallError as error:
            results[name].append({"error": f"installation failed: {error}"})
        finally:
            processes.kill_descendants()
    for number in range(1, rounds + 1):
        for name, (python, variables) in installed.items():
            prefix = OWN_NETWORK if CATALOG[name].is_isolated else ()
            wanted = _worth_repeating(selected, results[name])
            commands = [[*prefix, python, *arguments] for arguments in _trials(name, wanted)]
            results[name].append(run_round(name, number, commands, variables))
    return results


def own_descendants() -> None:
    """Make sure that this process can kill all its descendants, even if a signal stops it."""
    processes.adopt_orphans()
    for one in STOP_SIGNALS:
        signal.signal(one, signal.default_int_handler)


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Provide a directory. Afterwards, kill all descendants of this process and remove the directory."""
    directory = Path(tempfile.mkdtemp(prefix="peers-", dir=SCRATCH))
    try:
        yield directory
    finally:
        _clean_up(directory)


def environment_in(directory: Path) -> dict[str, str]:
    """Return the variables of a trial that runs in a scratch directory."""
    own = {"PYTHONPATH": str(install.REPOSITORY), "TMPDIR": str(directory), "PYTHONDONTWRITEBYTECODE": ""}
    return os.environ | own


def install_system(name: str) -> tuple[str, dict[str, str]]:
    """Install a system. Return its Python, and the variables to run its programs."""
    entry = CATALOG[name]
    python = install.python_environment(entry.environment) if entry.environment else sys.executable
    if entry.debian_package:
        return str(python), packages.debian_package(entry.debian_package)
    if entry.npm_package:
        return str(python), install.npm_package(entry.npm_package)
    return str(python), {}


def _trials(name: str, selected: Sequence[str]) -> Iterator[list[str]]:
    """Yield the arguments of Python for each trial that the selected measurements of a system need."""
    entry = CATALOG[name]
    program = ["-m", trial.__name__]
    if entry.script:
        program = [str(Path(__file__).parent / entry.script)]
    for adapter, supported in entry.trials.items():
        measurements = [one for one in MEASUREMENTS if one in supported and one in selected]
        if measurements:
            yield [*program, adapter, *measurements]


def _worth_repeating(selected: Sequence[str], earlier: list[Figures]) -> list[str]:
    """Leave out faults from which the system did not recover in the first round: they use the whole time limit."""
    first = earlier[0] if earlier else {}
    skipped = {
        "killed_process": first.get("process_killed_s") == TOO_LATE,
        "killed_node": first.get("node_killed_s") == TOO_LATE,
        "killed_scheduler": first.get("scheduler_killed_s") == TOO_LATE or first.get("tasks_lost") == CLIENTS,
    }
    return [name for name in selected if not skipped.get(name)]


def run_round(label: str, number: int, commands: list[list[str]], variables: dict[str, str]) -> Figures:
    """Run the trials of one system in one round, with a new log. Print the outcome, and return the figures."""
    began_s = time.monotonic()
    log = install.TOOLS / "logs" / f"{label}-{number}.log"
    log.unlink(missing_ok=True)
    figures: Figures = {"round": number}
    for command in commands:
        figures |= _run_trial(command, variables, log)
    outcome = f"failed, see {log}" if "error" in figures else f"{time.monotonic() - began_s:.0f} s"
    print(f"round {number}, {label}: {outcome}", file=sys.stderr)
    return figures


def _run_trial(command: list[str], variables: dict[str, str], log: Path) -> Figures:
    """Run a command in a scratch directory, and return the figures that it has recorded."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with scratch_directory() as directory:
        (directory / OUTPUT).touch()
        figures = _run(command, variables, directory, log)
        for line in (directory / OUTPUT).read_text().splitlines():
            figures |= json.loads(line)
        return figures


def _run(command: list[str], variables: dict[str, str], directory: Path, log: Path) -> Figures:
    """Run a trial. Return an error if it crashed or hung."""
    try:
        with log.open("ab") as output:
            code = subprocess.call(
                command,
                cwd=directory,
                env=environment_in(directory) | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                timeout=TRIAL_S_MAX,
                start_new_session=True,
            )
    except subprocess.TimeoutExpired:
        return {"error": f"the round did not end within {TRIAL_S_MAX} s"}
    except OSError as error:
        return {"error": str(error)}
    return {"error": f"the client exited with code {code}"} if code else {}


def _clean_up(directory: Path) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # a second Ctrl-C must not interrupt this
    processes.kill_descendants()
    for identity in directory.glob("*/executor.json"):
        remove_cgroup(identity.parent)
    shutil.rmtree(directory, ignore_errors=True)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
