"""The dashboard agrees with `tiflow status` and `tiflow doctor`, and leads from a failure to the jobs like it."""

import re
import signal

import pytest
from playwright.sync_api import expect

from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tests.support.verdicts import assert_verdict
from tests.system.dashboard.browser import Person


@pytest.mark.tier(3)
def test_the_sidebar_status_and_doctor_agree(visit, new_cluster):
    cluster = new_cluster(masters=3, executors=0)
    client, http = cluster.client(), Http.of(cluster)
    person = visit(http)
    person.opens("")

    def all_say(level: str, summary: str, alert: str = "") -> None:
        assert_verdict(cluster, level, summary, alert)
        expect(person.page.locator("header .health")).to_have_text(summary.capitalize())
        expect(person.main).to_contain_text(alert, ignore_case=True)

    all_say("warning", "cannot run tasks", "no executor is alive")
    cluster.add_executor("good")
    all_say("ok", "healthy")

    job = client.start({"argv": ["sleep", "600"]})
    eventually(lambda: job.info().running)
    client.admin.drain("good")  # it is only cordoned, because its task goes on
    all_say("warning", "cannot run tasks", "all executors are drained")
    client.admin.drain("good", deadline=0)
    all_say("critical", "cannot run tasks", "all executors are drained")
    person.finds_it_accessible()
    job.cancel()
    client.admin.undrain("good")

    cluster.kill("m3")
    all_say("warning", "needs attention", "master m3 is down")
    cluster.patch(
        "good", "import tiflow.exec.data.disk_monitor as disk; disk.disk_problem = lambda *_, **__: 'disk full'"
    )
    cluster.kill("good", signal.SIGTERM)
    cluster.restart("good")
    eventually(lambda: any(one.unhealthy for one in client.admin.executors()))
    all_say("warning", "cannot run tasks", "all executors are unhealthy")
    cluster.kill("m2")
    all_say("critical", "cannot run tasks", "no quorum")


@pytest.mark.tier(3)
def test_a_failed_job_that_is_not_kept_has_no_links(person: Person, http: Http):
    http("POST", "jobs", {"function": "math:sqrt", "items": [-1], "retries": 0, "keep": "0s"})

    person.opens("", "Failed math:sqrt ValueError*1 job, not kept")

    expect(person.main.locator(".problems a")).to_have_count(0)

    person.main.get_by_role("button", name="Acknowledge math:sqrt, failed").click()
    person.chooses("Acknowledge")
    expect(person.main.locator(".problems li")).to_have_count(0)


@pytest.mark.tier(3)
def test_failures_are_counted_and_lead_to_their_jobs(person: Person, http: Http, cluster: Cluster):
    calls = [("os:stat", f"/missing/{number}") for number in range(3)] + [("math:sqrt", -1), ("os:stat", None)]
    for number, (function, item) in enumerate(calls):
        http("POST", "jobs", {"id": f"call{number}", "function": function, "items": [item], "retries": 0})
        http("GET", f"jobs/call{number}?wait=30s")
    status = cluster.cli("status").stdout
    assert re.search(
        r"3 jobs of os:stat failed: FileNotFound.*\n +tiflow job list --signature \w+ .*\n.* job call4 fail", status
    )

    person.opens("", "Failed os:stat FileNotFoundError*3 jobs*os:stat TypeError*1 job*math:sqrt ValueError")
    person.finds_it_accessible()
    person.chooses("Log of call2", "link")
    person.sees("call2*Attempt 1 Failed*FileNotFoundError")
    expect(person.main).not_to_contain_text(re.compile("project default", re.IGNORECASE))
    person.page.go_back()
    person.chooses("3 jobs", "link")
    expect(person.page).to_have_url(re.compile("state=failed&function=os%3Astat.*&error=No.such.file"))
    person.sees("call2*call1*call0")
    expect(person.main).not_to_contain_text("call3")

    person.page.go_back()
    person.main.get_by_role("button", name="Acknowledge os:stat, failed").first.click()
    person.sees("call2 and all earlier failures like it?")
    person.chooses("Acknowledge")
    expect(person.main.locator(".problems li")).to_have_count(2)
    assert http("GET", "jobs/call0")["acknowledged"]
