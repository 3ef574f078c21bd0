from pathlib import Path

import tiflow


def grep(path):
    return "".join(f"{path}:{line}\n" for line in path.read_text().splitlines() if "ERROR" in line)


with tiflow.connect() as client:
    for found in client.executor().map(grep, sorted(Path.cwd().glob("logs/*.log")), chunksize=500):
        print(found, end="")
