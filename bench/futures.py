"""`make bench NAME=futures`. Its trials run in `bench.production.trial`."""

import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any

import click

import tiflow
from bench.peers.rounds import own_descendants
from bench.processes import cpu_s, tree
from bench.production import catalog, report
from bench.production.report import Target
from bench.production.turns import Setup, Step, take_turns
from bench.trials import Figures
from tests.support.cluster import Cluster

SCRIPT = "import tiflow\n@tiflow.task\ndef echo(number): return number"
LOADS = {
    "loop": (5_000, "`submit` in a loop"),
    "map": (20_000, "One `map`"),
    "single": (300, "One call at a time"),
    "threads": (1_000, "Ten threads, each with one call at a time"),
    "small_maps": (750, "Maps of five, one at a time"),
}
ROWS = {
    **{f"{name}_ms": f"{title}: time for {count:,} calls (ms)" for name, (count, title) in LOADS.items()},
    **{f"{name}_cpu_us": f"{title}: CPU time of all processes per call (µs)" for name, (_, title) in LOADS.items()},
}
TARGETS = (
    *(Target("must", f"{name}_ms", "at most", 1, "previous") for name in ("loop", "map")),
    *(Target("must", f"{name}_ms", "at most", 1.5, "previous") for name in ("single", "threads", "small_maps")),
)


class System:
    """Three masters, and two executors with one slot each."""

    version = tiflow.__version__

    def __init__(self) -> None:
        self.cluster = Cluster(3, 2, 1, env={"BENCH": "1"}).__enter__()
        tiflow.connect(self.cluster.master_addrs)
        sys.path[:] = [entry for entry in sys.path if not os.path.isdir(f"{entry}/tests")]  # nothing is sent along


class Bench:
    """Calls the function of a script. `scale` multiplies the number of calls."""

    def __init__(self, _system: System, scale: float) -> None:
        self._scale = scale
        script = sys.modules["__main__"] = ModuleType("__main__")
        exec(SCRIPT, vars(script))
        self._echo: Any = script.echo

    def loop(self) -> Figures:
        return self._measure("loop", lambda numbers: tiflow.gather([self._echo.submit(one) for one in numbers]))

    def map(self) -> Figures:
        return self._measure("map", self._map)

    def single(self) -> Figures:
        return self._measure("single", lambda numbers: list(map(self._call, numbers)))

    def threads(self) -> Figures:
        with ThreadPoolExecutor(10) as threads:
            return self._measure("threads", lambda numbers: list(threads.map(self._call, numbers)))

    def small_maps(self) -> Figures:
        def run(numbers: range) -> list[int]:
            return [value for start in numbers[::5] for value in self._map(numbers[start : start + 5])]

        return self._measure("small_maps", run)

    def _call(self, number: int) -> Any:
        return self._echo.submit(number).result()

    def _map(self, numbers: range) -> Any:
        return tiflow.gather(self._echo.map(numbers))

    def _measure(self, name: str, run: Callable[[range], list[int]]) -> Figures:
        numbers = range(round(LOADS[name][0] * self._scale))
        run(numbers[:100])
        began_s, cpu_before_s = time.perf_counter(), cpu_s(tree(os.getpid()))
        assert run(numbers) == list(numbers)
        took_s, used_s = time.perf_counter() - began_s, cpu_s(tree(os.getpid())) - cpu_before_s
        return {f"{name}_ms": 1e3 * took_s, f"{name}_cpu_us": 1e6 * used_s / len(numbers)}


@click.command(context_settings={"show_default": True})
@click.option("--turns", type=click.IntRange(1), default=5, help="Number of turns of each release.")
@click.option("--scale", type=click.FloatRange(0.05, 10), default=1.0, help="Multiplies the number of calls.")
def main(turns: int, scale: float) -> None:
    """Measure `submit` and `map` with an empty function on three masters, beside the previous release.

    The exit code is 1 if a trial fails, and 3 if a target is missed.
    """
    own_descendants()
    names = ["tiflow", "previous"]
    results: report.Results = {name: [] for name in names}
    setups = {}
    for name in names:
        python, variables = catalog.install_system(name)
        setups[name] = Setup(python, variables, "bench.futures:System", "bench.futures:Bench", scale)
    for name, figures in take_turns("futures", setups, [Step(load, names, turns) for load in LOADS]):
        results[name].append(figures)
    caption = f"{time.strftime('%Y-%m-%d')}, {len(os.sched_getaffinity(0))} cores."
    print(report.markdown(caption, results, ROWS, TARGETS))
    sys.exit(report.exit_code(results, TARGETS))


if __name__ == "__main__":
    main()
