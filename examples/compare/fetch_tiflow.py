import sys

import httpx

import tiflow


@tiflow.task(retries=3, backoff=0)
def fetch(url):
    return httpx.get(url, timeout=10).raise_for_status().text


urls = sys.argv[1:]
with tiflow.connect():
    futures = fetch.map(urls)
    failed = [url for url, future in zip(urls, futures, strict=True) if future.exception()]
print(f"{len(urls) - len(failed)} succeeded, {len(failed)} failed:", *failed)
