"""The examples with Django and FastAPI, under their web servers, and `tiflow.django`."""

import shutil
import socket
from pathlib import Path

from tests.support.cluster import Cluster, eventually
from tests.support.web_apps import WebApp


def test_the_django_shop_sends_invoices(cluster: Cluster, tmp_path: Path):
    with WebApp("django-shop", cluster, tmp_path) as app:
        app.python("manage.py", "test")
        app.python("manage.py", "makemigrations", "--check")
        app.python("manage.py", "migrate")
        app.deploy()
        app.start_server()
        placed = app.request("/orders", form={"customer": "ada@example.com", "quantity": 2})
        eventually(lambda: app.request("/orders/1")["invoice"] == "SUCCESSFUL", 60)
        assert app.request("/orders/1")["total_cents"] == 2_500
    client = cluster.client()
    assert b"To: ada@example.com" in b"".join(chunk.data for chunk in client.job(placed["invoice"]).logs())
    assert client.function("shop/revenue").start().result() == 2_500
    assert not list(app.root.rglob("*.sqlite3"))


def test_the_django_backend_behaves_alike_on_a_cluster_and_in_eager_mode(cluster: Cluster, tmp_path: Path):
    with WebApp("django-shop", cluster, tmp_path) as app:
        shutil.copy(Path(__file__).with_name("extra_tasks.py"), app.root)
        project = app.root / "pyproject.toml"
        project.write_text(project.read_text().replace('"shop.tasks"', '"shop.tasks", "extra_tasks"'))
        app.python("manage.py", "migrate")
        in_eager_mode = "import extra_tasks, tiflow.testing\nwith tiflow.testing.eager(): extra_tasks.check_backend()"
        app.python("manage.py", "shell", "-c", in_eager_mode)
        app.deploy()
        app.python("manage.py", "shell", "-c", "import extra_tasks; extra_tasks.check_cluster()")


def test_the_fastapi_app_reports_on_servers(cluster: Cluster, tmp_path: Path):
    with WebApp("fastapi-reports", cluster, tmp_path) as app, socket.create_server(("127.0.0.1", 0)) as listening:
        app.python("-m", "pytest")
        app.deploy()
        app.start_server()
        port = listening.getsockname()[1]
        path = "/reports/" + app.request("/reports", body={"servers": [["127.0.0.1", port], ["127.0.0.1", 1]]})["id"]
        report = eventually(lambda: app.request(path).get("report"), 60)
    assert (list(report["connect_ms"]), report["unreachable"]) == ([f"127.0.0.1:{port}"], ["127.0.0.1:1"])
