"""A module without imports, because each job imports it again."""


def echo(item: int) -> int:
    return item
