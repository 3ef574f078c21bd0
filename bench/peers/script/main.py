"""The trial of tiflow. It is a script that defines its tasks in `__main__`, like the script in the README."""

import sys

import tiflow
from bench.peers import task


@tiflow.task(retries=3, backoff=0)
def work(item):
    return task.work(item)


@tiflow.workflow
def count_to(steps):
    total = 0
    for _ in range(steps):
        total = work(total + 1)
    return total


if __name__ == "__main__":
    from bench.peers import trial

    trial.main(*sys.argv[1:], work=work, count_to=count_to)
