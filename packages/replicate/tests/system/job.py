"""A `replicate` job on a cluster, seen from outside."""

import json
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, TypeVar
from urllib.request import ProxyHandler, Request, build_opener

from packages.replicate.tests.system.lag import read_beat, write_beat
from packages.replicate.tests.system.servers import Servers, Session
from tests.support.cluster import Cluster, eventually
from tiflow.views.records import MemberInfo

T = TypeVar("T")


class Job:
    """Submits the job. Waits raise AssertionError after their time limit. RuntimeError: the job has ended."""

    def __init__(
        self, cluster: Cluster, servers: Servers, config: dict[str, Any] | None = None, **options: Any
    ) -> None:
        """`config`: keys besides those of `servers.config()`. `options`: those of `Client.start`."""
        self.cluster = cluster
        self.servers = servers
        self.handle = cluster.client().start(
            {"type": "replicate", "config": servers.config() | (config or {})}, **options
        )

    def members(self) -> dict[str, MemberInfo]:
        info = self.handle.info()
        if info.ended:
            raise RuntimeError(f"the job has ended: {info}")
        return {member.name: member for member in info.members}

    def running(self, prefix: str = "") -> list[MemberInfo]:
        return [one for name, one in self.members().items() if name.startswith(prefix) and one.state == "running"]

    def status(self) -> dict[str, Any]:
        """Return what the job master has reported last; {} if there is nothing."""
        master = self.members().get("master")
        return master.status if master else {}

    def phase(self) -> str:
        return self.status().get("phase", "")

    def wait(self, what: str, condition: Callable[[], T], within_s: float, every_s: float = 0.1) -> T:
        try:
            return eventually(condition, within_s, every_s)
        except AssertionError as error:
            raise AssertionError(f"waited for {what}: {error}") from None

    def wait_caught_up(self, within_s: float) -> float:
        """Write a heartbeat to each source, and wait until the target has it. Return the time of that."""
        for source in self.servers.sources:
            with closing(Session(source.server)) as writer, closing(Session(self.servers.target)) as reader:
                beat_s = write_beat(writer, source)
                self.wait("the last change", lambda: read_beat(reader, source) >= beat_s, within_s)  # noqa: B023
        return time.monotonic()

    def check(self, within_s: float) -> dict[str, Any]:
        """Run the job's own check, without repair. Return its result."""
        number = self._request("check", {"repair": False})["number"]

        def is_done() -> bool:
            check = self.status().get("check", {})
            return (check.get("number"), check.get("state")) == (number, "done")

        self.wait("the check", is_done, within_s)
        return self._request("check")

    def cut_over(self) -> float:
        """Make the sources read-only, and run the cut-over. Return its seconds, in which nothing could write."""
        started_s = time.monotonic()
        for source in self.servers.sources:
            source.server.execute("SET GLOBAL read_only = ON")
        done = self.cluster.cli("replicate", "cutover", self.handle.id)
        assert done.returncode == 0, done.stdout + done.stderr
        return time.monotonic() - started_s

    def cancel(self) -> None:
        self.handle.cancel()
        self.handle.wait(timeout=60)

    def describe(self) -> str:
        """Return the state of each member, for the report of a failure."""
        return "\n".join(
            f"{one.name}: {one.state}, attempt {one.attempt} on {one.executor}; {one.error} {one.status}"
            for one in self.handle.info().members
        )

    def _request(self, path: str, body: object = None) -> dict[str, Any]:
        leader = self.cluster.wait_leader()
        request = Request(
            f"http://{self.cluster.http_addresses[leader]}/api/v1/jobs/{self.handle.id}/master/{path}",
            data=None if body is None else json.dumps(body).encode(),
            headers={"content-type": "application/json", **dict(self.cluster.metadata(leader))},
        )
        with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
            return json.load(response)


def check_problems(check: dict[str, Any]) -> list[str]:
    """Return what is wrong with the result of `Job.check` on equal databases."""
    problems = [f"the job's check: {table}" for table in check["tables"] if table["different"] or table["skipped"]]
    if check["different"] or not check["rows"] or not check["passed"]:
        problems.append(f"the job's check: {check['different']} of {check['rows']} rows differ; {check['problems']}")
    return problems
