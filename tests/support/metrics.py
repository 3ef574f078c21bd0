"""Reads the text format of Prometheus."""


def samples(text: str) -> dict[str, float]:
    """Return the values by series, without the prefix `tiflow_`."""
    lines = [line.rpartition(" ") for line in text.splitlines() if not line.startswith("#")]
    found = {series.removeprefix("tiflow_"): float(value) for series, _, value in lines}
    assert len(found) == len(lines), "a series is repeated"
    return found
