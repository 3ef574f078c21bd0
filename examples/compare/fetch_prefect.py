import sys

import httpx
from prefect import flow, task


@task(retries=3)
def fetch(url):
    return httpx.get(url, timeout=10).raise_for_status().text


@flow
def fetch_all(urls):
    states = fetch.map(urls, return_state=True)
    failed = [url for url, state in zip(urls, states, strict=True) if state.is_failed()]
    print(f"{len(urls) - len(failed)} succeeded, {len(failed)} failed:", *failed)


fetch_all(sys.argv[1:])
