import sys

import httpx
from dask.distributed import Client


def fetch(url):
    return httpx.get(url, timeout=10).raise_for_status().text


if __name__ == "__main__":
    urls = sys.argv[1:]
    with Client() as client:
        futures = client.map(fetch, urls, retries=3)
        failed = [url for url, future in zip(urls, futures, strict=True) if future.exception()]
    print(f"{len(urls) - len(failed)} succeeded, {len(failed)} failed:", *failed)
