"""`make bench NAME=breadth`."""

import json
import signal
import sys
from typing import TextIO

import click

from bench import MISSED_GOAL
from bench.breadth import report
from bench.breadth.meter import total_cpu_s
from bench.breadth.report import FACTOR, GROWTH_MAX, Result
from bench.breadth.rows import ROWS
from bench.breadth.runner import RowFailed, measure, open_site
from bench.breadth.trial import Row, Site

LEGEND = f"""
Growth is the CPU time of all processes at {FACTOR} times the usual size, divided by that at the usual size.
(!) marks a growth above {GROWTH_MAX}. The cost per unit and the peaks are for the larger size.
(+N) is what the row has added."""


def result_of(site: Site, row: Row, scale: float, seed: int, turns: int) -> Result:
    """Noise only adds CPU time, so each size counts with its cheapest turn."""
    size = max(2, round(row.usual * scale))
    costs = [measure(site, row.name, (size, FACTOR * size), seed) for _ in range(turns)]
    usual, large = (min(column, key=total_cpu_s) for column in zip(*costs, strict=True))
    return Result(row.name, size, row.unit, usual, large)


def checked_result(site: Site, row: Row, scale: float, seed: int, turns: int) -> Result:
    """A row may have paid for a snapshot or a garbage collection of what other rows have left, so a new cluster
    decides whether it grows too fast."""
    result = result_of(site, row, scale, seed, turns)
    if not result.grows_too_fast:
        return result
    with open_site() as new_site:
        return result_of(new_site, row, scale, seed, turns + 1)


def groups_of(rows: list[Row]) -> list[list[Row]]:
    """Return the rows of each cluster."""
    sharing = [row for row in rows if not row.alone]
    return [sharing] * bool(sharing) + [[row] for row in rows if row.alone]


@click.command(context_settings={"show_default": True})
@click.argument("parts", metavar="[PART_OF_A_NAME]...", nargs=-1)
@click.option("--list", "only_lists", is_flag=True, help="Print the names of the rows, and run nothing.")
@click.option("--seed", default=1, help="Chooses the inputs.")
@click.option("--scale", type=click.FloatRange(0, 10, min_open=True), default=1.0, help="Multiplies all sizes.")
@click.option("--turns", type=click.IntRange(1), default=1, help="How often each row is measured.")
@click.option("--json", "file", type=click.File("w", lazy=False), help="Also write all figures to this file.")
def main(parts: tuple[str, ...], only_lists: bool, seed: int, scale: float, turns: int, file: TextIO | None) -> None:
    """Measure each feature through each interface, at a usual size and at ten times that size.

    Arguments such as `cli/` or `results` select the rows whose names contain one of them. The exit code is 1 if a row
    fails, and 3 if ten times the size costs more than 13 times the CPU time.
    """
    for part in parts:
        if not any(part in name for name in ROWS):
            raise click.UsageError(f"No row has {part!r} in its name. --list shows the names.")
    rows = [row for name, row in ROWS.items() if not parts or any(part in name for part in parts)]
    if only_lists:
        print("\n".join(f"{row.name}: {row.usual:,} {row.unit}" for row in rows))
        return
    results, errors = [], {}
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also stop the cluster
    for group in groups_of(rows):
        with open_site() as site:
            for row in group:
                try:
                    results.append(checked_result(site, row, scale, seed, turns))
                    print(f"{row.name}: {results[-1].growth:.1f}", file=sys.stderr)
                except RowFailed as error:
                    errors[row.name] = str(error)
                    print(f"{row.name} failed: {error}", file=sys.stderr)
    results = report.worst_first(results)
    if file:
        figures = {"seed": seed, "scale": scale, "rows": list(map(report.as_json, results)), "errors": errors}
        json.dump(figures, file, indent=1)
    print(report.table(results), LEGEND, sep="\n")
    if errors:
        sys.exit(f"These rows failed: {', '.join(errors)}")
    if any(result.grows_too_fast for result in results):
        sys.exit(MISSED_GOAL)


if __name__ == "__main__":
    main()
