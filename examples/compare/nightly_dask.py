from pathlib import Path

import httpx
from dask.distributed import Client


def extract(name):
    return Path(f"{name}.txt").read_text()


def transform(text):
    return text.upper()


def load(texts):
    Path("report.txt").write_text("".join(texts))


if __name__ == "__main__":
    try:
        with Client() as client:
            client.submit(load, client.map(transform, client.map(extract, ["a", "b", "c"]))).result()
    except Exception as error:
        httpx.post("https://chat.example/hook", json={"text": str(error)})
        raise
