"""Text from Windows reaches tasks as clean text, through the command line and through REST."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.apps import write_app
from tests.support.cluster import Cluster
from tests.support.rest import Http

CODE = """
import os

@tiflow.task(secrets={"DB": "tenant/saved"})
def show(order: dict[str, str]):
    return [order["name"], os.environ["DB"].encode().hex()]
"""


@pytest.mark.tier(2)
def test_secrets_arguments_and_bodies_lose_their_marks(cluster: Cluster, tmp_path: Path):
    admin = cluster.client(token=cluster.admin_token())
    env = os.environ | cluster.client_environment() | {"TIFLOW_TOKEN": cluster.admin_token()}
    put = [sys.executable, "-m", "tiflow", "secret", "put", "tenant/saved"]
    subprocess.run(put, input="s3cret\r\n".encode("utf-8-sig"), env=env, check=True, capture_output=True)
    cluster.client().apps.deploy(write_app(tmp_path, CODE, app="saved"))
    order, expected = '{"name": "Müller"}', ["Müller", b"s3cret".hex()]

    for word in (f"\ufeff{order}\r", f"order=\ufeff{order}"):
        assert json.loads(cluster.cli("job", "run", "saved/show", word, check=True).stdout) == expected
    http, path, body = Http.of(cluster), "apps/saved/functions/show/start?wait=30s", f'{{"args": [{order}]}}'
    for encoding in ("utf-8-sig", "utf-16"):
        assert http("POST", path, body.encode(encoding))["result"] == expected
    for encoding in ("cp1252", "utf-16-le"):
        status, answer = http.send("POST", path, body.encode(encoding))
        assert (status, "save it as UTF-8" in answer["message"]) == (400, True)
    admin.secrets.delete("tenant/saved")
