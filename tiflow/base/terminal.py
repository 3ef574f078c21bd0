"""Formats sizes and durations for people."""


def size(number: int) -> str:
    """Format a number of bytes: `512 B`, `1.5 MiB`."""
    value = float(number)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1024:
            return f"{value:.3g} {unit}" if value < 999.5 else f"{value:.0f} {unit}"
        value /= 1024
    return f"{value:.3g} TiB"


def cores(number: float) -> str:
    """Format a number of cores: `0.05`, `1.5`, `128`."""
    if number < 100:
        return f"{round(number, 2):g}"
    return f"{number:.0f}"


def known_size(number: int | None) -> str:
    return "unknown" if number is None else size(number)


def span(seconds: float) -> str:
    """Format a duration in at most two units: `350ms`, `2.4s`, `3m12s`, `5h07m`, `3d04h`."""
    seconds = max(0.0, seconds)
    if seconds < 1:
        return f"{seconds * 1_000:.0f}ms"
    if seconds < 60:
        return f"{seconds:.3g}s"
    minutes, rest_s = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{rest_s:02}s"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours}h{minutes:02}m"
    return f"{hours // 24}d{hours % 24:02}h"
