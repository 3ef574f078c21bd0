"""A task for the screenshots: it fails for a few indexes."""


def index(number: int) -> None:
    if 412_000 <= number < 415_000 and number % 10 == 0:
        raise FileNotFoundError(f"cannot open /data/shard-{number}.parquet")
    if number % 71_003 == 8_810:
        raise ValueError(f"row {number} has no timestamp")
