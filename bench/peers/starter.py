"""A client process that starts tasks and does not wait for their results, like a web server.

Its arguments are the adapter as MODULE:CLASS, the address of the system, and the file that counts the tasks. Each
line on stdin is a number of tasks to start.
"""

import pkgutil
import sys


def main(adapter: str, address: str, path: str) -> None:
    start = pkgutil.resolve_name(adapter).starter(address)
    for line in sys.stdin:
        for _ in range(int(line)):
            start(path)


if __name__ == "__main__":
    main(*sys.argv[1:])
