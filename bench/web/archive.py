"""The requests of each page of the dashboard, on a master with a large archive.

CALLS=10000000 python -m bench.web archive     # default: 300,000. Each million needs 1 GB in the temporary directory
"""

import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing

from bench.scale import history
from tests.support.apps import write_app
from tests.support.cluster import Cluster
from tests.support.rest import Http
from tiflow.meta.archive_file import FILE_NAME
from tiflow.spec.model import DAY_MS

CALLS = int(os.environ.get("CALLS", "300000"))
FAILED_EVERY = 100
ROUNDS = 3
ROWS, REQUESTS_MAX, SEARCH_S = 50, 10, 0.4  #: as in the dashboard's pages/jobs.js
APP = """
@tiflow.task(retries=0)
def charge():
    raise ValueError("declined")

@tiflow.workflow(cron="0 3 * * *")
def nightly():
    charge()
"""


def measure() -> Iterator[tuple[str, float, float]]:
    # The default limit would expire most of 10 million calls.
    cluster = Cluster(masters=1, executors=1, master_config={"archive": {"size-max": "64GiB"}})
    directory, began_s = cluster.data_dir("m1") / "raft", time.monotonic()
    history.write({cluster.addresses["m1"]: directory}, CALLS, FAILED_EVERY)
    with closing(sqlite3.connect(directory / FILE_NAME)) as connection:
        archived, counted_bytes = connection.execute("SELECT position, size_bytes FROM extent").fetchone()
    file_bytes = (directory / FILE_NAME).stat().st_size
    print(f"{archived:,} archived calls, written in {time.monotonic() - began_s:.0f} s")
    print(f"each takes {file_bytes // archived} bytes, and counts {counted_bytes // archived} toward size-max")
    with cluster:
        client, http = cluster.client(), Http.of(cluster)
        client.apps.deploy(write_app(cluster.directory / "app", APP))
        client.schedules.trigger("shop.nightly").wait()
        for name, paths in _pages().items():
            slowest_ms = max(_load_ms(http, paths) for _ in range(ROUNDS))
            yield f"{name}: ms, slowest of {ROUNDS}", slowest_ms, 1_000
        began_s = time.monotonic()
        count = len(client.retry_jobs(dry_run=True, **_night(1)).jobs)
        yield (
            f"counting the {count:,} failures of a night for a retry: ms",
            (time.monotonic() - began_s) * 1_000,
            1_000,
        )


def _night(days_ago: int) -> dict[str, int]:
    after_ms = int(time.time() * 1_000) - days_ago * DAY_MS
    return {"submitted_after_ms": after_ms, "submitted_before_ms": after_ms + DAY_MS // 2}


def _pages() -> dict[str, list[str]]:
    """Return the paths that each page reads."""
    job, function = f"jobs/{history.job_id(FAILED_EVERY)}", "apps/shop/functions/charge"
    night = "&".join(f"{name}={at_ms}" for name, at_ms in _night(5).items())
    filters = ["", "state=failed", "state=canceled", "state=waiting", "error=CONNECTION", "project=default"]
    for rare in (
        "q=nothing",
        "function=nothing",
        "error=nothing",
        "label=no=thing",
        "project=nothing",
        "type=nothing",
    ):
        filters += [rare, f"state=failed&{rare}"]
    filters += ["schedule=nothing", "submitted_before_ms=1000", "error=failed"]  # a word outside the error
    pages = {f"jobs?{query}": [f"jobs?page_size={ROWS}&{query}", "projects"] for query in filters}
    return pages | {
        "jobs of an old night": [f"jobs?page_size={ROWS}&{night}"],
        "failed jobs of an old night": [f"jobs?page_size={ROWS}&state=failed&{night}"],
        "overview": ["overview"],
        "an old job": [job, f"{job}?include_config=true"]
        + [f"{job}/{part}" for part in ("events", "errors", "grid", "tasks", "tasks/0", "timeline")],
        "search": ["search?q=nothing"],
        "apps": ["apps", "apps/shop", "apps/shop?last=month"],
        "a function": [
            f"{function}?errors=false&last=month",
            function,
            "jobs?function=shop/charge&project=default&page_size=10",
        ],
        "schedules": ["schedules", "schedules/shop.nightly", "schedules/shop.nightly/grid"],
        "executors": ["executors", "executors/e1", "executors/e1/tasks"],
        **{name: [name] for name in ("limits", "masters", "projects")},
    }


def _load_ms(http: Http, paths: list[str]) -> float:
    """Like the dashboard, the list of jobs continues a search for a while to fill its page."""
    began_s = time.monotonic()
    for path in paths:
        answer = http("GET", path)
        if not path.startswith(f"jobs?page_size={ROWS}"):
            continue
        rows, until_s = len(answer["jobs"]), time.monotonic() + SEARCH_S
        for _ in range(REQUESTS_MAX - 1):
            if rows >= ROWS or not answer["next_page_token"] or time.monotonic() > until_s:
                break
            answer = http("GET", f"{path}&page_token={answer['next_page_token']}")
            rows += len(answer["jobs"])
        assert not answer["warning"], answer["warning"]
    return (time.monotonic() - began_s) * 1_000
