"""Checks the OpenAPI document, and lets schemathesis send generated requests to the leader and to a follower.

    python -m tests.system.rest [OPTIONS OF SCHEMATHESIS]

The cluster has no executor, so no generated command runs.
"""

import os
import subprocess
import sys
from pathlib import Path

from msgspec import json

from tests.support.cluster import Cluster
from tiflow.spec.model import Command, JobSpec, TaskSpec
from tiflow.web import openapi

TOOL = (sys.executable, "-m", "uv", "tool", "run", "--quiet")
SCHEMATHESIS, VALIDATOR = "schemathesis==4.32.5", "openapi-spec-validator==0.9.0"


def main(options: list[str]) -> int:
    failed = 0
    with Cluster(masters=3, executors=0) as cluster:
        (document := cluster.directory / "openapi.json").write_bytes(json.encode(openapi.document()))
        failed |= subprocess.call([*TOOL, VALIDATOR, document])
        leader = cluster.wait_leader()
        client, spec = cluster.client(), JobSpec("example", TaskSpec(Command(("true",)), 300))
        client.start(spec)
        client.schedules.create("example", spec, "0 0 29 2 *")
        for name in (leader, min(set(cluster.masters) - {leader})):
            url = f"http://{cluster.http_addresses[name]}/openapi.json"
            argv = [*TOOL, SCHEMATHESIS, "--config-file", Path(__file__).with_name("schemathesis.toml"), "run", url]
            argv += ["--header", f"Authorization: Bearer {cluster.admin_token(name)}"]
            failed |= subprocess.call(
                [*argv, *options], cwd=cluster.directory, env=os.environ | {"no_proxy": "127.0.0.1"}
            )
    return failed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
