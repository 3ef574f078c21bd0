"""A custom job type. It counts the primes below a number, and resumes after crashes where it stopped."""

import time

from tiflow.framework import Done, Partitioned, ranges


class Primes(Partitioned):
    step_timeout_s = 20  # a worker whose step takes longer is stuck, and is replaced

    def partitions(self):
        return ranges(0, self.config["below"], 16)

    def step(self, partition, cursor):
        start, stop = partition
        number, found = cursor or (start, 0)
        until = min(number + 1_000, stop)
        found += sum(map(is_prime, range(number, until)))
        time.sleep(0.2)  # slow enough to watch
        return Done(found) if until == stop else (until, found)

    def result(self, results):
        return sum(results)


def is_prime(number):
    return number > 1 and all(number % divisor for divisor in range(2, int(number**0.5) + 1))
