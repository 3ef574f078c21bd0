"""An outage of a mail server, in the dashboard and on the command line."""

from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tests.system.dashboard.browser import Person
from tiflow.errors import InvalidArgument

SHOP = """
import os

@tiflow.task(retries=20, backoff="1h")
def mail(to: str, server: str) -> str:
    print("connecting for", to)
    if not os.path.exists(server):
        raise ConnectionError("smtp is down")
    return "sent"

@tiflow.workflow
def order(to: str, server: str) -> str:
    return mail(to, server)
"""


@pytest.fixture(scope="module", autouse=True)
def shop(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = write_app(tmp_path_factory.mktemp("shop"), SHOP)
    Http.of(cluster)("PUT", "projects/staging", {})
    cluster.client().apps.deploy(root, project="staging")
    return root


def start_failing(cluster: Cluster, function: str, server: Path):
    path = f"apps/staging:shop/functions/{function}/start"
    job = cluster.client().job(Http.of(cluster)("POST", path, {"args": ["ada@example.com", str(server)]})["id"])
    eventually(lambda: job.info().state == "retrying")
    return job


def test_the_command_line_shows_a_retrying_call_and_runs_it_now(cluster: Cluster, http: Http, tmp_path: Path):
    job = start_failing(cluster, "mail", tmp_path / "up")

    shown = cluster.cli("job", "get", job.id, check=True).stdout
    for text in ("smtp is down", "attempt 1 failed, 20 attempts left", "retry --now", "connecting for ada"):
        assert text in shown
    assert "TASKS" not in shown
    assert "smtp is down" in cluster.cli("job", "list", "--error", "smtp").stdout
    assert "is retrying" in cluster.cli("status", "--project", "staging").stdout

    http("POST", f"jobs/{job.id}/run-now")
    eventually(lambda: (retry := job.info().retrying) and retry.attempt == 2)
    assert len(cluster.client().run_jobs_now(error="smtp", dry_run=True).jobs) == 1
    (tmp_path / "up").touch()
    assert "succeeded" in cluster.cli("job", "retry", "--now", "--wait", job.id, check=True).stdout


@pytest.mark.tier(3)
def test_the_dashboard_shows_an_outage_and_ends_its_backoffs(cluster: Cluster, person: Person, tmp_path: Path):
    first, second, order = (start_failing(cluster, name, tmp_path / "up") for name in ("mail", "mail", "order"))
    dialog = person.page.get_by_role("dialog")

    person.opens(f"jobs/{first.id}", "Retrying*Input*smtp is down*20 attempts left*Next attempt in*connecting for")
    expect(person.main.get_by_role("navigation", name="Job").get_by_role("link")).to_have_count(3)
    person.finds_it_accessible()
    person.opens(f"jobs/{order.id}?step=1", "of step 1 (*mail) failed", "Step 1*Retrying*Last error*smtp is down")
    person.finds_it_accessible()
    person.opens("overview?project=default", "No job*needs attention")
    person.page.get_by_role("combobox", name="Project").select_option("staging")
    person.sees("Retrying*shop/mail*staging*smtp is down*2 jobs*shop/order")
    person.finds_it_accessible()

    (tmp_path / "up").touch()
    person.main.get_by_role("button", name="Run now…").first.click()
    dialog.get_by_role("button", name="Run jobs now").click()
    assert (first.result(30), second.result(30), order.info().state) == ("sent", "sent", "retrying")
    person.opens("jobs?state=retrying", "Run all now*smtp is down*Next attempt")
    person.opens(f"jobs/{order.id}", "Last error")
    person.chooses("Run now…")
    dialog.get_by_role("button", name="Run job now").click()
    person.sees("Succeeded*Result*sent")
    person.opens(f"jobs/{first.id}", "Result*sent*Attempt 1 Failed*Attempt 2 Succeeded")


def test_the_overview_forgets_a_refused_deploy_after_a_successful_one(cluster: Cluster, shop: Path):
    client = cluster.client()
    with pytest.raises(InvalidArgument, match="was not deployed"):
        client.apps.deploy(write_app(shop, "import os; os._exit(3)"), project="staging")
    client.apps.deploy(write_app(shop, SHOP))  # the same app in another project
    assert "failed" in [one.state for one in client.admin.overview().problems]

    client.apps.deploy(shop, project="staging")

    assert "failed" not in [one.state for one in client.admin.overview().problems]
