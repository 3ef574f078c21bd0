"""`make bench NAME=peers`. docs/reference/benchmarks.md describes the method."""

import json
import os
import platform
import subprocess
import time
from pathlib import Path

import click
from rich import box
from rich.console import Console
from rich.markdown import Markdown
from rich.table import Table
from rich.text import Text

from bench.peers import install, report, targets
from bench.peers.catalog import CATALOG
from bench.peers.measurements import MEASUREMENTS
from bench.peers.rounds import measure
from tests.support import packages

DOCS = install.REPOSITORY / "docs"


def styled(cell: str) -> Text:
    return Text(cell.strip("*"), style="bold" if cell.startswith("**") else "")


def print_report(summary: report.Summary, caption: str) -> None:
    console = Console(width=180, highlight=False)
    console.print(Markdown(report.notes(summary)), "", caption)
    for header, *rows in [*report.tables(summary), targets.table(summary)]:
        if not rows:
            continue
        table = Table(box=box.SIMPLE_HEAD, collapse_padding=True)
        table.add_column(header[0], no_wrap=True)
        for title in header[1:]:
            table.add_column(title, justify="right", width=max(len(title), 7))
        for row in rows:
            table.add_row(*map(styled, row))
        console.print(table)


def write_plot(summary: report.Summary, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        command = [install.python_environment("plot"), "-m", "bench.peers.plot", path]
        subprocess.run(command, input=json.dumps(summary), text=True, check=True, timeout=120)
    except (packages.InstallError, subprocess.SubprocessError) as error:
        raise click.ClickException(f"the plot was not written: {error}") from None
    print(f"plot: {path}")


@click.command()
@click.option("--only", type=click.Choice(list(CATALOG)), multiple=True, help="Only this system; may be repeated.")
@click.option(
    "--measure",
    "selected",
    type=click.Choice(list(MEASUREMENTS)),
    multiple=True,
    default=list(MEASUREMENTS),
    help="Only this measurement; may be repeated.",
)
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Number of rounds.")
@click.option("--json", "target", type=click.Path(path_type=Path), help="Write the figures of all rounds here.")
@click.option("--load", type=click.Path(exists=True, path_type=Path), help="Report a --json file; do not measure.")
@click.option("--docs", is_flag=True, help="Update docs/reference/benchmarks.md and its picture.")
def main(
    only: tuple[str, ...], selected: tuple[str, ...], rounds: int, target: Path | None, load: Path | None, docs: bool
) -> None:
    """Compare tiflow with other schedulers, task queues and workflow engines."""
    if load:
        run = json.loads(load.read_text())
    else:
        machine = f"{len(os.sched_getaffinity(0))} cores, Python {platform.python_version()}"
        caption = f"{time.strftime('%Y-%m-%d')}, {machine}, rounds: {rounds}. The best figure of each row is bold."
        names = [name for name in only or CATALOG if any(map(CATALOG[name].has, selected))]
        if not names:
            raise click.UsageError("none of these measurements applies to these systems")
        run = {"caption": caption, "measurements": selected, "systems": measure(names, selected, rounds)}
    if target:
        target.write_text(json.dumps(run, indent=2) + "\n")
    summary = {name: report.summarize(name, run["measurements"], figures) for name, figures in run["systems"].items()}
    print_report(summary, run["caption"])
    if any(report.values_of(summary, row) for row in report.COMPARED):
        write_plot(summary, (DOCS / "images" if docs else install.TOOLS) / "peers.svg")
    if docs:
        page = DOCS / "reference/benchmarks.md"
        picture = "![Bar charts of the table below](../images/peers.svg)"
        text = f"{picture}\n\n{run['caption']}\n\n{report.page_markdown(summary)}"
        page.write_text(report.between_markers(page.read_text(), "peers", text))
    if any("error" in figures for figures in summary.values()):
        raise click.ClickException("a trial has failed")


if __name__ == "__main__":
    main()
