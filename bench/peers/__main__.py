"""`make bench NAME=peers`. docs/benchmarks.md describes the method."""

import json
import os
import platform
import subprocess
import time
from pathlib import Path

import click
from rich.console import Console
from rich.markdown import Markdown
from rich.table import Table

from bench.peers import install, report
from bench.peers.catalog import CATALOG
from bench.peers.rounds import measure

DOCS = install.REPOSITORY / "docs"


def print_report(summary: report.Summary, caption: str) -> None:
    header, *rows = report.table(summary)
    table = Table(*header, caption=caption, show_lines=True)
    table.columns[0].width = 30
    for row in rows:
        table.add_row(*map(Markdown, row))
    Console(width=118, highlight=False).print(table, Markdown(report.notes(summary)))


def write_plot(summary: report.Summary, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        command = [install.python_environment("plot"), "-m", "bench.peers.plot", path]
        subprocess.run(command, input=json.dumps(summary), text=True, check=True, timeout=120)
    except (install.InstallError, subprocess.SubprocessError) as error:
        raise click.ClickException(f"the plot was not written: {error}") from None
    print(f"plot: {path}")


@click.command()
@click.option("--only", type=click.Choice(list(CATALOG)), multiple=True, help="Only this system; may be repeated.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Number of rounds.")
@click.option("--json", "target", type=click.Path(path_type=Path), help="Write the figures of all rounds here.")
@click.option("--load", type=click.Path(exists=True, path_type=Path), help="Report a --json file; do not measure.")
@click.option("--docs", is_flag=True, help="Write docs/img/peers.svg and the table in docs/benchmarks.md.")
def main(only: tuple[str, ...], rounds: int, target: Path | None, load: Path | None, docs: bool) -> None:
    """Compare tiflow with Gearman, Ray, Dask, Celery and Dramatiq."""
    if load:
        run = json.loads(load.read_text())
    else:
        machine = f"{len(os.sched_getaffinity(0))} cores, Python {platform.python_version()}"
        caption = f"{time.strftime('%Y-%m-%d')}, {machine}, rounds: {rounds}. The best figure of each row is bold."
        run = {"caption": caption, "systems": measure(only or list(CATALOG), rounds)}
    summary = {name: report.summarize(figures) for name, figures in run["systems"].items()}
    print_report(summary, run["caption"])
    if target:
        target.write_text(json.dumps(run, indent=2) + "\n")
    write_plot(summary, (DOCS / "img" if docs else install.TOOLS) / "peers.svg")
    if docs:
        page = DOCS / "benchmarks.md"
        text = f"![Bar charts of the table below](img/peers.svg)\n\n{run['caption']}\n\n{report.markdown(summary)}"
        page.write_text(report.between_markers(page.read_text(), text))


if __name__ == "__main__":
    main()
