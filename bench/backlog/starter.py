"""A client process that starts calls from several threads, like a web server. Each call has its own arguments.

Its arguments are the addresses of the masters and a token. Each line on stdin is an `Order` as JSON, and the process
prints a line once it has started these calls.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

from msgspec import Struct, json

import tiflow


class Order(Struct, frozen=True):
    function: str
    options: dict[str, str]
    customers: int
    numbers: tuple[int, int, int]  #: the arguments of `range`
    threads: int


def start_all(client: tiflow.Client, order: Order) -> None:
    function = client.function(order.function).options(**order.options)
    numbers = iter(range(*order.numbers))

    def start_some(_: int) -> None:
        for number in numbers:
            function.start(f"customer-{number % order.customers}", number)

    with ThreadPoolExecutor(order.threads) as threads:
        list(threads.map(start_some, range(order.threads)))


def main(address: str, token: str) -> None:
    with tiflow.connect(address, token=token) as client:
        for line in sys.stdin:
            start_all(client, json.decode(line, type=Order))
            print(flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
