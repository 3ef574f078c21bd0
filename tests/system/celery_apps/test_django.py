"""A Django project with autodiscovery, django-celery-results, Sentry and admins."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import eventually


@pytest.mark.parametrize("mail_from", ["signal", pytest.param("logging", marks=pytest.mark.tier(3))])
def test_only_the_broker_url_changes_and_each_error_is_reported_once(new_cluster, tmp_path, mail_from):
    cluster = new_cluster(masters=1, executors=1)
    client = cluster.client()
    root = shutil.copytree(Path(__file__).parent / "django_site", tmp_path / "site")
    (tmp_path / "db").touch()  # SQLite would create a file that tasks of another user cannot change
    settings = f'[tool.tiflow]\napp = "site"\ncelery = "celery_app"\nbeat = true\nenv.DATA = "{tmp_path}"\n'
    settings += f'env.MAIL_FROM = "{mail_from}"\n'
    (root / "pyproject.toml").write_text(settings)
    client.apps.deploy(root)
    assert client.apps.function("site/beat.celery.backend_cleanup").cron == "0 4 * * *"

    env = os.environ | {"DATA": str(tmp_path), "CELERY_BROKER_URL": f"tiflow://site?masters={cluster.master_addrs}"}
    output = subprocess.check_output([sys.executable, "web.py"], cwd=root, env=env, text=True, timeout=180)
    assert output.split() == ["6", "ValueError", "KeyError", "WorkerLostError", "TimeLimitExceeded"]

    eventually(lambda: not client.jobs(state=["waiting", "running", "retrying"]))
    assert (tmp_path / "sentry").read_text().split() == ["ValueError", "WorkerLostError", "TimeLimitExceeded"]
    mails = "".join(file.read_text() for file in (tmp_path / "mail").iterdir())
    assert mails.count("\nSubject: ") == 3
