from pathlib import Path

from prefect import flow, task


@task
def grep(paths):
    return "".join(f"{path}:{line}\n" for path in paths for line in path.read_text().splitlines() if "ERROR" in line)


@flow
def search():
    paths = sorted(Path.cwd().glob("logs/*.log"))
    for found in grep.map([paths[at : at + 500] for at in range(0, len(paths), 500)]).result():
        print(found, end="")


search()
