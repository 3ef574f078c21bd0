"""Latency, throughput and idle cost of three masters and two executors with one slot each, on this machine.

Every placement and every end of a task is committed by a majority and fsynced. The speed of a shared machine changes
from minute to minute, so `--against` measures another commit in turns with this checkout.
"""

import json
import shutil
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from bench.speed.measurements import NAMES, Figures

REPOSITORY = Path(__file__).resolve().parents[2]
SERVE = "from bench.speed.measurements import serve; serve()"


def check_out(commit: str, directory: Path) -> Path:
    """Unpack a commit, with the benchmarks of this checkout."""
    archive = subprocess.run(["git", "archive", commit], cwd=REPOSITORY, capture_output=True, check=False)
    if archive.returncode:
        raise click.BadParameter(archive.stderr.decode().strip(), param_hint="--against")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    shutil.copytree(REPOSITORY / "bench", directory / "bench", dirs_exist_ok=True)
    if not (directory / "tests/support").exists():  # older commits have the harness elsewhere
        shutil.copytree(REPOSITORY / "tests/support", directory / "tests/support")
    return directory


def read(process: "subprocess.Popen[str]") -> Figures:
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        raise click.ClickException("the measurement has failed; see the error above")
    figures: Figures = json.loads(line)
    return figures


def cell(values: list[float] | None) -> str:
    if not values:
        return ""
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 100 else f"{median:.3g}"


@click.command(help=__doc__)
@click.option("--against", metavar="COMMIT", help="Also measure this commit.")
@click.option("--only", type=click.Choice(NAMES), multiple=True)
@click.option("--rounds", default=5, type=click.IntRange(1), show_default=True)
def main(against: str | None, only: tuple[str, ...], rounds: int) -> None:
    console = Console(width=118, highlight=False)
    rows: dict[str, dict[str, list[float]]] = {}
    with ExitStack() as stack:
        checkouts, processes = {"this checkout": REPOSITORY}, {}
        if against:
            checkouts[against] = check_out(against, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        for version, directory in checkouts.items():
            command, pipe = [sys.executable, "-c", SERVE], subprocess.PIPE
            process = subprocess.Popen(command, cwd=directory, stdin=pipe, stdout=pipe, text=True)
            processes[version] = stack.enter_context(process)
            read(process)
        for name in only or NAMES:
            console.print(f"measuring: {name}", style="dim")
            for version, process in [*processes.items()] * rounds:
                print(name, file=process.stdin, flush=True)
                for what, value in read(process).items():
                    rows.setdefault(what, {}).setdefault(version, []).append(value)
    table = Table("", *checkouts, title=f"Three masters with fsync; medians of {rounds} rounds")
    for what, values in rows.items():
        table.add_row(what, *(cell(values.get(version)) for version in checkouts))
    console.print(table)


if __name__ == "__main__":
    main()
