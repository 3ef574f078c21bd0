"""Tasks with their own uids cannot read what other projects have on their executor, even if they know the paths."""

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def test_a_task_reads_the_files_of_its_project_and_no_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    settings = {"sandbox": {"level": "user"}, "packages": {"wheels": "/usr"}}
    with TemporaryDirectory(dir="/var/tmp") as directory, ExitStack() as stack:
        os.chmod(directory, 0o755)
        cluster = stack.enter_context(Cluster(masters=1, executors=1, data_dir=directory, executor_config=settings))
        client, public = cluster.client(), cluster.data_dir("e1") / "public"
        client.projects.set("other")
        monkeypatch.chdir(tmp_path)
        (tmp_path / "data").write_text("mine")

        def readable(project: str, paths: list[Path]) -> list[bool]:
            script = "cat data >&2 && test -r {item}"
            job = start_command(
                client, ["sh", "-c", script], items=[*map(str, paths)], inputs=["data"], project=project, retries=0
            )
            return [not one.error for one in job.results(details=True)]

        job = start_map(client, "builtins:eval", ["open('data').read()"], inputs=["data"], project="other")
        assert next(job.results()) == "mine"
        paths = [next(public.glob("blobs/other.*/*"))]
        if all(one.stat().st_mode & 1 for one in Path(sys.base_prefix).parents):  # a build needs Python
            assert not start_command(client, ["python", "-V"], packages=[], project="other").wait(timeout=60).error
            (environment,) = public.glob("envs/*")
            assert start_command(client, ["true"], packages=environment, retries=0).wait(timeout=60).error
            paths.append(environment / "pyvenv.cfg")

        assert all(readable("other", paths))
        assert not any(readable("default", paths))
