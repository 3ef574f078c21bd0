from pathlib import Path

import httpx
from prefect import flow, task


@task
def extract(name):
    return Path(f"{name}.txt").read_text()


@task
def transform(text):
    return text.upper()


@task
def load(texts):
    Path("report.txt").write_text("".join(texts))


def notify(flow, run, state):
    httpx.post("https://chat.example/hook", json={"text": state.message})


@flow(on_failure=[notify], on_crashed=[notify])
def nightly():
    load(transform.map(extract.map(["a", "b", "c"]).result()).result())


if __name__ == "__main__":
    nightly.serve(cron="30 2 * * *")
