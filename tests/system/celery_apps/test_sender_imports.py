"""Some applications send each batch of tasks from a new process, so they pay for tiflow's imports each time."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster

APP = """
import celery

app = celery.Celery("shop")

@app.task
def step(order):
    pass
"""
SENDER = """
import sys, celery, tiflow.celery

app = celery.Celery(broker="tiflow://shop")
before = set(sys.modules)
app.send_task("shop.step", [42], countdown=600)
print(*(name for name in sys.modules.keys() - before if getattr(sys.modules[name], "__file__", "")))
"""
UNUSED = {
    *("asyncio", "cloudpickle", "google", "grpc", "h2", "kombu.matcher", "pathspec", "re2", "tomlkit", "tomllib"),
    *("tiflow.client.admin", "tiflow.client.jobs.results", "tiflow.client.shipping", "tiflow.rpc.to_executors"),
}
OWN_MODULES_MAX = 125  #: each one costs about a millisecond


def test_the_first_send_imports_only_what_it_needs(tmp_path: Path):
    (tmp_path / "shop.py").write_text(APP)
    (tmp_path / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\ncelery = "shop:app"\n')
    with Cluster(masters=1, executors=1) as cluster:
        cluster.client().apps.deploy(tmp_path)
        env = os.environ | cluster.client_environment()
        printed = subprocess.check_output(
            [sys.executable, "-c", SENDER], cwd=REPOSITORY, env=env, text=True, timeout=60 * SLOWDOWN
        )

    imported = set(printed.split())
    assert not imported & UNUSED
    assert len([name for name in imported if name.startswith("tiflow.")]) <= OWN_MODULES_MAX
