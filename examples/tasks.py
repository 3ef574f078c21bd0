"""Functions that run on a cluster. If none is running or configured, this starts one."""

import tiflow


@tiflow.task(retries=3, timeout="30s")
def square(x):
    return x * x


@tiflow.task
def total(numbers):
    return sum(numbers)


with tiflow.connect():  # yours, or one that it starts on this machine
    squares = square.map(range(100))  # futures
    print(total.submit(squares).result())  # begins when all squares are there
