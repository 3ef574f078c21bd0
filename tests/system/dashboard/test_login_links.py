"""A login link never replaces a working session without asking, and a logout ends the session."""

from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from playwright.sync_api import expect

from tests.support.cluster import Cluster
from tests.support.rest import Http
from tests.system.dashboard.browser import Person

pytestmark = pytest.mark.tier(2)


def is_logged_in(person: Person, name: str) -> None:
    expect(person.page.locator("footer")).to_contain_text(f"{name},")


def test_a_link_asks_before_it_replaces_a_session(person: Person, cluster: Cluster):
    link = f"login?token={cluster.client().tokens.create('mallory', 'submitter', projects=['default'])}"

    person.opens(link, "logged in as admin", "logs you in as mallory (submitter in default)")
    assert "token" not in person.page.url
    person.finds_it_accessible()
    person.chooses("Stay logged in")
    is_logged_in(person, "admin")

    person.opens(link, "Switch accounts?")
    person.chooses("Switch accounts")
    is_logged_in(person, "mallory")


def test_a_link_does_not_ask_if_no_session_is_lost(visit, cluster: Cluster, http: Http):
    tokens = cluster.client().tokens
    token = tokens.create("ada", "viewer")
    person = visit(Http(http.address, token=token))

    person.opens(f"login?token={token}")
    is_logged_in(person, "ada")

    person.opens("login?token=wrong", "The token is wrong")
    person.page.reload()
    is_logged_in(person, "ada")

    person.page.goto("about:blank")
    tokens.revoke(token)
    person.opens(f"login?token={http.token}")
    is_logged_in(person, "admin")


def test_a_link_keeps_a_session_that_it_cannot_check(visit, cluster: Cluster, http: Http):
    person = visit(http)
    person.page.route("**/whoami*", lambda route: route.abort())

    person.opens(f"login?token={cluster.client().tokens.create('eve', 'viewer')}", "not responding")

    person.page.reload()
    is_logged_in(person, "admin")


def test_logging_out_ends_a_copy_of_the_session(visit, http: Http):
    person = visit(http)
    with person.page.expect_request(lambda one: "/api/v1/" in one.url and "session_key=" in one.url) as sent:
        person.opens("jobs")
    copy = Request(sent.value.url, headers={"cookie": sent.value.all_headers()["cookie"]})
    build_opener(ProxyHandler({})).open(copy, timeout=30).close()

    person.page.get_by_role("button", name="Log out").click()
    expect(person.page.get_by_role("textbox", name="Token")).to_be_visible()

    with pytest.raises(HTTPError, match="401") as refusal:
        build_opener(ProxyHandler({})).open(copy, timeout=30)
    refusal.value.close()
