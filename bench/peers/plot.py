"""Draws a summary (JSON on stdin) into the file that the argument names. Runs in an environment of its own."""

import json
import sys

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.peers.catalog import CATALOG
from bench.peers.report import COMPARED, Row, Summary, best, show, values_of

# the plot has its own background, because no text color has enough contrast on both light and dark pages
PAPER, INK, FAINT, TIFLOW, PEER = "#f6f8fa", "#24292f", "#57606a", "#2f6fb7", "#b1bac4"
COLORS = {"tiflow": TIFLOW, "floor": "#b6d0ee"}
CAPTION = (
    "Two workers run tasks that do nothing. The best figure is bold. The floor is the limit of tiflow's design.\n"
    "Only tiflow, the floor and Restate are replicated."
)
PANELS_PER_LINE = 3
TITLE_BARS = 3.5  #: the height of a panel's title, in bars
BAR_INCHES = 0.21


def panel(axes: Axes, summary: Summary, row: Row, bars_max: int) -> None:
    by_system = values_of(summary, row)
    values = list(by_system.values())
    lengths = [0 if isinstance(value, str) else value for value in values]
    colors = [COLORS.get(name, PEER) for name in by_system]
    bars = axes.barh([CATALOG[name].title for name in by_system], lengths, height=0.62, color=colors)
    for label, value in zip(axes.bar_label(bars, list(map(show, values)), padding=4), values, strict=True):
        if isinstance(value, str):
            label.set(style="italic", color="#a4452c")
        elif value == best(summary, row):
            label.set(weight="bold")
    axes.set_title(row.title, loc="left", fontsize=10.5, weight="bold", pad=19)
    subtitle = f"{row.unit} · {row.better} is better"
    axes.annotate(subtitle, (0, 1), (0, 5), xycoords="axes fraction", textcoords="offset points", color=FAINT)
    axes.set(xlim=(0, max(lengths) * 1.28 or 1), ylim=(bars_max - 0.5, -0.5), xticks=[], facecolor=PAPER)
    axes.spines["left"].set_bounds(-0.5, len(values) - 0.5)
    axes.tick_params(length=0, colors=INK)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.spines["left"].set_color(PEER)


def draw(summary: Summary, path: str) -> None:
    matplotlib.rcParams.update({"font.size": 9.5, "text.color": INK, "svg.hashsalt": "peers"})
    rows = [row for row in COMPARED if values_of(summary, row) and row.key != "call_cpu_ms"]
    lines = [rows[first : first + PANELS_PER_LINE] for first in range(0, len(rows), PANELS_PER_LINE)]
    heights = [max(len(values_of(summary, row)) for row in line) for line in lines]
    inches = (sum(heights) + TITLE_BARS * (len(lines) + 1)) * BAR_INCHES
    figure = Figure(figsize=(10.5, inches), facecolor=PAPER, layout="constrained")
    figure.get_layout_engine().set(w_pad=0.12, h_pad=0.1)
    grid = figure.add_gridspec(len(lines), PANELS_PER_LINE, height_ratios=heights)
    for index, row in enumerate(rows):
        panel(figure.add_subplot(grid[index]), summary, row, heights[index // PANELS_PER_LINE])
    figure.supxlabel(CAPTION, fontsize=9.5, color=FAINT)
    figure.savefig(path, metadata={"Date": None})


if __name__ == "__main__":
    draw(json.load(sys.stdin), sys.argv[1])
