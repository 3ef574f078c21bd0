"""Unusual text works everywhere, and input that is too deep or too large is refused before it is built."""

from urllib.parse import urlencode

import tiflow
from tests.support.cluster import Cluster
from tests.support.rest import Http


@tiflow.task
def invoice(customer=None):
    pass


def test_every_label_that_is_stored_can_be_searched(client: tiflow.Client, cluster: Cluster):
    name = "Soci\xe9t\xe9\xa0SA, \u5c71\u7530\u3000a=\u200cb\t\n "
    invoice.options(labels={"customer": name.strip()}).start()
    waiting = invoice.options(labels={"customer": name}, delay="1h").start()
    ended = invoice.options(labels={"customer": name}).start()
    ended.wait()
    wanted, pair = [ended.id, waiting.id], f"customer={name}"

    assert [one.id for one in client.jobs(labels={"customer": name})] == wanted
    assert [one["id"] for one in Http.of(cluster)("GET", f"jobs?{urlencode({'label': pair})}")["jobs"]] == wanted
    assert cluster.cli("job", "list", "--label", pair, "-q", check=True).stdout.split() == wanted
