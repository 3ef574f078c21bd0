from pathlib import Path

import tiflow


@tiflow.task
def extract(name):
    return Path(f"/srv/etl/{name}.txt").read_text()


@tiflow.task
def transform(text):
    return text.upper()


@tiflow.task
def load(texts):
    Path("/srv/etl/report.txt").write_text("".join(texts))


@tiflow.workflow(cron="30 2 * * *", on_failure="https://chat.example/hook")
def nightly():
    load.submit(transform.map(extract.map(["a", "b", "c"])))
