"""The results of the rows, as a table or as JSON."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any

from bench.breadth.meter import PARTS, Cost, total_cpu_s

FACTOR = 10
GROWTH_MAX = 13


@dataclass(frozen=True)
class Result:
    name: str
    size: int  #: the usual size
    unit: str
    usual: Cost
    large: Cost

    @property
    def growth(self) -> float:
        return total_cpu_s(self.large) / total_cpu_s(self.usual)

    @property
    def grows_too_fast(self) -> bool:
        return self.growth > GROWTH_MAX

    @property
    def unit_cpu_us(self) -> float:
        return 1e6 * total_cpu_s(self.large) / (FACTOR * self.size)


def worst_first(results: Iterable[Result]) -> list[Result]:
    return sorted(results, key=lambda result: -result.growth)


def as_json(result: Result) -> dict[str, Any]:
    return asdict(result) | {"growth": result.growth, "grows_too_fast": result.grows_too_fast}


def table(results: Iterable[Result]) -> str:
    header = ["Row", "Usual size", "Growth", "µs per unit"]
    header += [f"{part.title()} {figure}" for figure in ("CPU (s)", "peak (MiB)") for part in PARTS]
    lines = [header, *map(_cells, results)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


def _cells(result: Result) -> list[str]:
    usual, large = result.usual, result.large
    return [
        result.name,
        f"{result.size:,} {result.unit}",
        f"{result.growth:.1f}{' (!)' * result.grows_too_fast}",
        f"{result.unit_cpu_us:,.0f}",
        *(f"{usual[part].cpu_s:.2f} → {large[part].cpu_s:.2f}" for part in PARTS),
        *(f"{large[part].peak_mib:.0f} (+{large[part].added_mib:.0f})" for part in PARTS),
    ]
