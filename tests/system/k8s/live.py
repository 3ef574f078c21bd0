"""Tests the helm chart on a real Kubernetes: a private cluster with one node, or an existing cluster.

    make test-all ONLY=k8s
    make test-all ONLY=k8s ARGS="--only restricted"

The test removes everything that it has created.
"""

import argparse
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.system.deploy.engine import DIRECTORY, Failed, Impossible, exit_on_signals, log
from tests.system.deploy.tools import REPOSITORY, TOOLS
from tests.system.k8s import bound, steps
from tests.system.k8s.images import save_images
from tests.system.k8s.release import CHART, HERE, TIMEOUT, Release

NODE: Final = str(HERE / "node.sh")
INSTEAD: Final = "use another cluster with ARGS=--existing"
#: by the Pod Security Standard that their namespace enforces
STEPS: Final = {"baseline": steps.STEPS, "restricted": bound.STEPS}


@contextmanager
def private_cluster() -> Iterator[tuple[list[str], list[str]]]:
    """Start a cluster. Yields the command that runs a program on its node, and the options that helm needs there.

    Raises:
        Impossible: This machine cannot run the cluster.
    """
    if os.geteuid() != 0 or not Path("/etc/debian_version").exists():
        raise Impossible(f"a private Kubernetes needs root on Debian; {INSTEAD}")
    if not Path("/sys/fs/cgroup/memory/tasks").exists():
        raise Impossible(f"a private Kubernetes needs control groups of version 1; {INSTEAD}")
    _prepare(str(REPOSITORY / "scripts" / "k8s-tools.sh"))
    with tempfile.TemporaryDirectory(prefix="tiflow-k8s-", dir=DIRECTORY) as scratch:
        archive, node = Path(scratch, "images.tar"), f"{scratch}/node"
        mysql = save_images(archive)
        try:
            _prepare(NODE, "up", node, str(archive))
            archive.unlink()
            log(f"Kubernetes is running in {node}")
            yield [NODE, "in", node], [f"--set=metadata.mysql.image={mysql}"]
        finally:
            subprocess.run([NODE, "down", node], check=False)


def _prepare(*argv: str) -> None:
    done = subprocess.run(argv, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        raise Impossible(f"{Path(argv[0]).name} failed: {done.stderr[-4_000:].strip()}")


def open_shell(prefix: Sequence[str], values: Sequence[str]) -> int:
    print(f"Install the chart with this command. `exit` removes the cluster.\n  helm install test {CHART}", *values)
    with tempfile.TemporaryDirectory() as programs:
        Path(programs, "helm").symlink_to(TOOLS / "helm4")
        environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        return subprocess.run([*prefix, "bash"], env=environment, check=False).returncode


def run_steps(release: Release, steps: Sequence[Callable[[Release], None]]) -> int:
    """Run the steps until one fails. Returns the exit code."""
    began_s = time.monotonic()
    for passed, step in enumerate(steps):
        name, step_began_s = step.__name__.replace("_", " "), time.monotonic()
        try:
            step(release)
        except Failed as error:
            print(release.describe())
            log(f"FAILED: {name}: {error}")
            print(f"{passed} passed, 1 failed in {time.monotonic() - began_s:.0f}s")
            return 1
        log(f"ok: {name} ({time.monotonic() - step_began_s:.0f} s)")
    print(f"{len(steps)} passed in {time.monotonic() - began_s:.0f}s")
    return 0


def run_in_namespace(prefix: Sequence[str], values: Sequence[str], standard: str) -> int:
    """Run the steps for a Pod Security Standard in a new namespace that enforces it. Returns the exit code."""
    release = Release(prefix, f"tiflow-test-{secrets.token_hex(3)}", values)
    release.kubectl("create", "namespace", release.namespace)
    try:
        release.kubectl("label", "namespace", release.namespace, f"pod-security.kubernetes.io/enforce={standard}")
        return run_steps(release, STEPS[standard])
    finally:
        release.kubectl("delete", "namespace", release.namespace, TIMEOUT)


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.system.k8s.live", description=__doc__.splitlines()[0])
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--existing", action="store_true", help="use a new namespace in the current context of kubectl")
    mode.add_argument("--shell", action="store_true", help="start the private cluster and a shell, and run no tests")
    parser.add_argument("--only", choices=STEPS, help="run only the steps for this Pod Security Standard")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="set a value of the chart")
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    options = _parse(argv)
    exit_on_signals()
    try:
        with ExitStack() as stack:
            if options.existing and not shutil.which("kubectl"):
                raise Impossible("--existing needs kubectl: install it")
            prefix, values = ([], []) if options.existing else stack.enter_context(private_cluster())
            values += [f"--set={value}" for value in options.set]
            if options.shell:
                return open_shell(prefix, Release(prefix, "default", values).values)
            standards = [options.only] if options.only else STEPS
            return max(run_in_namespace(prefix, values, standard) for standard in standards)
    except Impossible as reason:
        log(f"CANNOT RUN: {reason}")
        return 1
    except Failed as error:
        log(f"FAILED: {error}")
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
