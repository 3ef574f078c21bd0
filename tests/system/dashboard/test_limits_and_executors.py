"""The pages Limits and Executors, and the same facts on the command line."""

import sys
from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

import tiflow
from tests.support import nvml
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tests.system.dashboard.browser import Person

PATCHES = {
    "m1": "import tiflow.master.api.overview as overview; overview.LONG_WAIT_MS = -1",
    "e1": nvml.patch(nvml.A100, nvml.T4),
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=4, patches=PATCHES) as one:
        yield one


def viewer_of(cluster: Cluster, project: str) -> Http:
    token = cluster.client().tokens.create(f"viewer-{project}", "viewer", projects=[project])
    return Http(cluster.http_addresses["m1"], token=token)


@pytest.mark.tier(3)
def test_a_rate_limit_is_found_as_the_reason_for_a_queue_and_raised(person: Person, cluster: Cluster):
    @tiflow.task(limit=tiflow.Limit("mail", rate="2/h"))
    def send(number):
        return number

    @tiflow.workflow
    def billing():
        return sum(tiflow.gather(send.map(range(8))))

    with cluster.client():
        job = billing.options(id="billing").start()
        person.opens("jobs/billing", "Limit mail: its rate of 2 per 1h is used up")
        person.chooses("Open limit mail", "link")
        person.sees("The rate holds back the queue of 6 calls", "2 of 2/h", "Queue clears in 2 h 5", "send billing")
        person.finds_it_accessible()
        assert "rate" in cluster.cli("limit", "list", "mail").stdout.splitlines()[1].split()

        person.chooses("Pause…")
        person.chooses("Pause limit")
        person.sees("This limit is paused")
        person.opens("", "Needs attention*billing*limit mail")
        expect(person.main.get_by_role("link", name="Open the limit")).to_have_attribute("href", "#/limits?name=mail")
        person.chooses("Open the limit", "link")
        person.chooses("Change…")
        person.main.get_by_label("Rate, such as").fill("100/s")
        person.presses("Enter")
        person.sees("of 100/s*2/h in the code", "Queued 6")
        person.chooses("Resume…")
        person.chooses("Resume limit")

        person.sees("Queued 0")
        assert job.result(60) == 28
    person.chooses("Reset…")
    person.chooses("Reset limit")
    person.sees("of 2/h")


@pytest.mark.tier(3)
def test_a_snoozed_call_runs_now_and_one_key_gets_its_own_limit(person: Person, cluster: Cluster):
    model = tiflow.Limit("model", rate="90000/h", key="customer", cost="tokens")

    @tiflow.task(limit=model)
    def summarize(customer, tokens):
        if tiflow.current().attempt == 1:
            raise tiflow.Snooze("1h", pause=model, reason="status 429")

    with cluster.client():
        job = summarize.options(id="summary").start("acme", 1_200)
        person.opens("", "1 snoozed")
        person.opens("jobs/summary", "Snoozed for another*status 429")
        person.chooses("Run now…")
        person.main.get_by_role("dialog").get_by_role("button", name="Run").click()
        person.chooses("Open limit model", "link")
        person.sees("acme Paused for*1,200 of 90,000 tokens/h")

        person.chooses("Set one key…")
        person.main.get_by_label("Customer", exact=True).fill("globex")
        person.main.get_by_label("Rate, such as").fill("500/m")
        person.presses("Enter")
        person.sees("globex own values*0 of 500 tokens/m")
        person.finds_it_accessible()
        person.chooses("Resume acme")
        person.chooses("Resume key")
        job.result(60)


def test_the_busiest_keys_are_harmless_and_stay_in_their_project(person: Person, cluster: Cluster, http: Http):
    http("PUT", "projects/shop", {})
    limit = {"name": "<b>host", "concurrency": 1, "key": "{item}"}
    items = ["calm", *["<img src=x>\x1b"] * 4]
    http("POST", "jobs", {"id": "crawl", "project": "shop", "argv": ["sleep", "600"], "items": items, "limit": limit})

    person.opens("limits", "<b>host shop*No free slots")
    person.finds_it_accessible()
    person.chooses("<b>host", "link")
    person.sees("sleep shop:crawl", r"<img src=x>\x1b*No free slots 1 of 1 unlimited 3*calm No queue")
    person.finds_it_accessible()

    assert r"<img src=x>\x1b" in cluster.cli("limit", "list", "<b>host").stdout
    (own,) = viewer_of(cluster, "shop")("GET", "limits")["limits"]
    assert own["callers"][0]["job_id"] == "crawl"
    assert viewer_of(cluster, "default")("GET", "limits?name=%3Cb%3Ehost") == {"limits": []}
    http("POST", "jobs/shop:crawl/cancel")


@pytest.mark.tier(3)
def test_an_executor_shows_use_beside_requests_and_its_reservations(person: Person, cluster: Cluster, http: Http):
    http("PUT", "projects/other", {})
    client = cluster.client()
    argv = [sys.executable, "-c", "import time; kept = b'x' * (200 << 20); time.sleep(600)", "--password", "hunter2"]
    holder = start_command(client, argv, id="holder", gpu=0.5, memory="1GiB")
    eventually(lambda: holder.info().running)
    large = start_command(client, ["true"], id="large", gpu=2, priority=5)

    person.opens("executors", "e1 Reserved for large", "unknown of 2")
    person.finds_it_accessible()
    person.chooses("e1", "link")
    person.sees("large 1 slot, gpu=2", "0 NVIDIA A100-SXM4-80GB 0.5 90 %", "1 Tesla T4 0 unknown 1 GiB of 15 GiB")
    person.sees("holder/0*time.sleep*Running*20*MiB of 1 GiB*gpu=0.5 · device 0")
    person.finds_it_accessible()
    printed = cluster.cli("executor", "get", "e1").stdout
    for text in ("1 slot, gpu=2 for job large", "90% busy", "use unknown", "MiB of 1 GiB", "gpu=0.5, device 0"):
        assert text in printed
    assert "hunter2" not in printed + person.main.inner_text()

    stranger = viewer_of(cluster, "other")
    (room,) = stranger("GET", "executors/e1")["reservations"]
    assert (room["job_id"], room["resources"]) == ("", {"gpu": 2_000})
    assert stranger("GET", "executors/e1/tasks")["tasks"] == []

    holder.cancel()
    large.result(60)
    assert http("GET", "jobs/large/tasks/0")["attempts"][0]["gpus"] == "0,1"
