"""Run new schedules, replay one, or measure how many schedules it takes to find planted bugs.

\b
    python -m tests.sim.raft 2000                        2,000 new schedules on all cores
    python -m tests.sim.raft --seed 4711 --trace         one schedule, with a trace of its events
    python -m tests.sim.raft --planted                   each planted bug, until it is found five times
    python -m tests.sim.raft --planted no-fsync --seed 3 one schedule with the bug
    python -m tests.sim.storage 200                      the same options, for the archive
    python -m tests.sim.durable 200                      the same options, for workflows
    python -m tests.sim.sched 200                         the same options, for the scheduler
"""

import itertools
import os
import random
import statistics
import sys
import time
import traceback
from multiprocessing import get_context

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn, track
from rich.table import Table

from tests.sim.raft.runner import Task, attempt, disable_logging, plants_of
from tests.sim.raft.schedule import STEPS
from tests.sim.raft.stories import STORIES

FOUND_EACH = 5
SEEDS_MAX = 3000  # tried for each planted bug
SHOWN_MAX = 5  # errors that are printed; of further failures, only the seeds are

console = Console(highlight=False)


def fresh(simulation: str, count: int, base: int, steps: int, jobs: int) -> int:
    """Run `count` schedules, starting with seed `base`. Return the number of schedules that found an error."""
    console.print(f"seeds {base} to {base + count - 1}, {steps} steps each, {jobs} in parallel")
    began, broken = time.monotonic(), 0
    columns = (BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), TextColumn("{task.fields[rate]}"))
    with get_context("spawn").Pool(jobs, disable_logging) as pool, Progress(*columns, console=console) as bar:
        task = bar.add_task("", total=count, rate="")
        tasks = (Task(seed, steps, simulation=simulation) for seed in range(base, base + count))
        for done, (broken_by, finding) in enumerate(pool.imap_unordered(attempt, tasks, chunksize=8), 1):
            bar.update(task, advance=1, rate=f"{done / (time.monotonic() - began):.1f} seeds/s")
            if finding is None:
                continue
            broken += 1
            if broken <= SHOWN_MAX:
                bar.console.print(f"seed {broken_by.seed}: {finding}", style="bold red", markup=False)
            bar.console.print(f"  replay: {_command(broken_by)}")
    console.print(f"{count - broken} of {count} succeeded, {time.monotonic() - began:.0f} s")
    return broken


def replay(task: Task, *, trace: bool) -> int:
    """Run one schedule in this process, and print its trace and outcome. Return 1 if it finds an error, else 0."""

    def show(event: str, name: str, details: str) -> None:
        console.print(f"{next(numbers):>6} {name:2} {event:10} {details}", soft_wrap=True, markup=False)

    numbers = itertools.count(1)
    try:
        outcome = task.run(show if trace else None)
    except Exception:  # noqa: BLE001 - the finding
        console.print(traceback.format_exc(limit=-8), markup=False)
        return 1
    console.print(f"seed {task.seed} succeeded: {outcome}")
    return 0


def hunt(simulation: str, names: list[str], steps: int, base: int) -> int:
    """Measure how many schedules it takes to find each planted bug. Return the number of bugs that were not found."""
    table = Table("planted bug", "schedules until found (median)", "seeds", "error", box=None)
    hidden = 0
    for name in track([name for name in names if name not in STORIES], "hunting", console=console, transient=True):
        waits, seeds, last, finding = [], [], base - 1, ""
        for seed in range(base, base + SEEDS_MAX):
            _, found = attempt(Task(seed, steps, name, name, simulation))
            if found is not None:
                waits.append(seed - last)
                seeds.append(str(seed))
                last, finding = seed, finding or found.splitlines()[0]
                if len(waits) == FOUND_EACH:
                    break
        hidden += not waits
        table.add_row(
            name, f"{statistics.median(waits):.0f}" if waits else "[red]not found[/]", " ".join(seeds), finding[:60]
        )
    console.print(table)
    return hidden


def _command(task: Task) -> str:
    steps = f" --steps {task.steps}" if task.steps != STEPS else ""
    return f"{os.path.relpath(sys.executable)} -m tests.sim.{task.simulation} --seed {task.seed}{steps} --trace"


@click.command(help=__doc__)
@click.argument("count", type=click.IntRange(1), default=100)
@click.option("--seed", type=int, help="Run only this schedule.")
@click.option("--trace", is_flag=True, help="With --seed: print every event.")
@click.option("--base", type=int, help="First seed; default: random.")
@click.option("--steps", type=click.IntRange(1), default=STEPS, show_default=True)
@click.option("--jobs", type=click.IntRange(1), default=os.cpu_count() or 1, help="Processes.", show_default=True)
@click.option("--planted", "plant", is_flag=False, flag_value="all", help="Find a planted bug; without a name, all.")
@click.pass_obj
def main(
    simulation: str,
    count: int,
    seed: int | None,
    trace: bool,
    base: int | None,
    steps: int,
    jobs: int,
    plant: str | None,
) -> None:
    plants = plants_of(simulation)
    disable_logging()
    if plant not in (None, "all", *plants):
        raise click.BadParameter(f"unknown planted bug {plant}; known: {', '.join(plants)}")
    first = random.SystemRandom().randrange(1 << 40) if base is None else base
    if seed is not None:
        if plant == "all":
            raise click.UsageError("--planted needs a name if --seed is given")
        sys.exit(replay(Task(seed, steps, plant, plant, simulation), trace=trace))
    if plant is not None:
        sys.exit(min(1, hunt(simulation, list(plants) if plant == "all" else [plant], steps, first)))
    sys.exit(min(1, fresh(simulation, count, first, steps, jobs)))


if __name__ == "__main__":
    main(obj="raft")
