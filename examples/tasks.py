"""Runs functions on a cluster. If no cluster is running or configured, this script starts a temporary one."""

import tiflow


@tiflow.task(retries=3, timeout="30s")
def square(x):
    return x * x


@tiflow.task
def total(numbers):
    return sum(numbers)


with tiflow.connect():  # connects to your cluster, or starts a local one
    squares = square.map(range(100))  # 100 calls in parallel
    print(total.submit(squares).result())  # runs once all squares are done
