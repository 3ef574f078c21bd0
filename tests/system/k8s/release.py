"""A release of the helm chart in its own namespace, with the commands that an operator would use."""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from tests.system.deploy.engine import Failed
from tests.system.deploy.pods import until
from tests.system.deploy.tools import ENGINE, TOOLS

HERE: Final = Path(__file__).parent
CHART: Final = str(ENGINE / "helm" / "tiflow")
NAME: Final = "test"
MASTERS, EXECUTORS = f"{NAME}-server-master", f"{NAME}-executor"
WAIT_S: Final = 600  #: limit for one wait, which is long enough for a busy machine
TIMEOUT: Final = f"--timeout={WAIT_S}s"


class Release:
    def __init__(self, prefix: Sequence[str], namespace: str, values: Sequence[str]) -> None:
        """`prefix`: command that runs kubectl and helm where they reach the cluster. `values`: options of helm."""
        self._prefix = prefix
        self.namespace = namespace
        self.values = [f"--values={HERE / 'values.yaml'}", *values]

    def kubectl(self, *argv: str, input: str = "") -> str:
        return self._run("kubectl", argv, input)

    def helm(self, *argv: str) -> str:
        return self._run(str(TOOLS / "helm4"), argv, "")

    def _run(self, program: str, argv: Sequence[str], input: str) -> str:
        """Return the stdout of a command. Raises Failed if it fails or hangs."""
        command = [*self._prefix, program, f"--namespace={self.namespace}", *argv]
        shown = " ".join([Path(program).name, *argv])
        try:
            done = subprocess.run(
                command, input=input, capture_output=True, text=True, check=False, timeout=WAIT_S + 30
            )
        except subprocess.TimeoutExpired as error:
            raise Failed(f"{shown} took more than {error.timeout:g} s") from error
        if done.returncode != 0:
            raise Failed(f"{shown} ended with {done.returncode}:\n{done.stdout[-2_000:]}\n{done.stderr[-4_000:]}")
        return done.stdout

    def deploy(self, verb: str, *options: str) -> None:
        """Run `helm install` or `helm upgrade`, and wait until all pods are up to date and ready."""
        self.helm(verb, NAME, CHART, *self.values, *options)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        for statefulset in self.kubectl("get", "statefulsets", "--output=name").split():
            self.kubectl("rollout", "status", statefulset, TIMEOUT)

    def pods(self) -> dict[str, Any]:
        """Return the pods of the release by name."""
        listed = self.kubectl("get", "pods", f"--selector=app.kubernetes.io/instance={NAME}", "--output=json")
        return {pod["metadata"]["name"]: pod for pod in json.loads(listed)["items"]}

    def tiflow(self, *argv: str, input: str = "") -> Any:
        """Run `tiflow ARGV --json` as an administrator, and return the parsed output."""
        command = ("exec", "--stdin", f"{MASTERS}-0", "--", "/tiflow", *argv, "--json")
        return json.loads(self.kubectl(*command, input=input))

    def shell_on_master(self, script: str) -> str:
        """Run a script in the pod of the first master, and return its stdout. Raises Failed."""
        return self.kubectl("exec", f"{MASTERS}-0", "--", "sh", "-ec", script)

    def leader(self) -> str:
        """Return the name of the pod of the leader."""

        def leaders() -> list[str]:
            return [one["name"] for one in self.tiflow("raft", "status")["masters"] if one["role"] == "leader"]

        return str(until("a leader", leaders, WAIT_S)[0])

    def executors(self) -> set[str]:
        """Return the names of the executors that are alive."""
        return {one["name"] for one in self.tiflow("executor", "list") if one["state"] == "alive"}

    def describe(self) -> str:
        """Return what helps to understand a failure: pods, warnings and the ends of the logs."""
        parts = []
        for argv in (
            ("get", "pods", "--output=wide"),
            ("get", "events", "--field-selector=type=Warning"),
            ("logs", f"--selector=app.kubernetes.io/instance={NAME}", "--prefix", "--tail=20", "--ignore-errors"),
        ):
            try:
                parts.append(self.kubectl(*argv, "--request-timeout=20s"))
            except Failed as error:
                parts.append(str(error))
        return "\n".join(parts)
