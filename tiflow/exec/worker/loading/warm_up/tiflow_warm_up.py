"""The module that a clean worker process imports while it waits; see `functions.warm_up`."""


def echo(item: object) -> object:
    return item
