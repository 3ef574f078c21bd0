"""A `concurrent.futures.Executor` that calls functions of this script on a cluster.

.venv/bin/python examples/executor.py
"""

import os
import sysconfig
from concurrent.futures import as_completed
from pathlib import Path

import tiflow


def lines(path: str) -> int:
    """Return the number of lines of a file. The file must exist on the executors."""
    return Path(path).read_bytes().count(b"\n")


def main() -> None:
    paths = sorted(map(str, Path(sysconfig.get_path("stdlib")).glob("*.py")))
    with tiflow.connect() as client, client.executor() as executor:
        counts = dict(zip(paths, executor.map(lines, paths, chunksize=10), strict=True))
        longest = sorted(paths, key=counts.__getitem__)[-10:]

        print(f"the 10 longest modules of {len(paths)}:")
        futures = {executor.submit(os.path.getsize, path): path for path in longest}
        for future in as_completed(futures):
            path = futures[future]
            print(f"{counts[path]:7,} lines {future.result():9,} bytes  {Path(path).name}")


if __name__ == "__main__":
    main()
