"""Draws a summary (JSON on stdin) into the file that the argument names. Runs in an environment of its own."""

import json
import sys

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.peers.catalog import CATALOG
from bench.peers.report import COLUMNS, Column, Summary, best, show

# the plot has its own background, because no text color has enough contrast on both light and dark pages
PAPER, INK, FAINT, TIFLOW, PEER = "#f6f8fa", "#24292f", "#57606a", "#2f6fb7", "#b1bac4"
CAPTION = "2 workers with 1 slot each, tasks that do nothing. Bold: best. Only tiflow is replicated in this set-up."


def panel(axes: Axes, summary: Summary, column: Column) -> None:
    values = [one[column.key] for one in summary.values()]
    lengths = [0 if isinstance(value, str) else value for value in values]
    colors = [TIFLOW if name.startswith("tiflow") else PEER for name in summary]
    bars = axes.barh([CATALOG[name].title for name in summary], lengths, height=0.62, color=colors)
    for label, value in zip(axes.bar_label(bars, list(map(show, values)), padding=4), values, strict=True):
        if isinstance(value, str):
            label.set(style="italic", color="#a4452c")
        elif value == best(summary, column):
            label.set(weight="bold")
    axes.set_title(column.title, loc="left", fontsize=10.5, weight="bold", pad=19)
    axes.text(0, 1.04, f"{column.unit} · {column.better} is better", transform=axes.transAxes, color=FAINT)
    axes.set(xlim=(0, max(lengths) * 1.28 or 1), xticks=[], facecolor=PAPER)
    axes.invert_yaxis()
    axes.tick_params(length=0, colors=INK)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.spines["left"].set_color(PEER)


def draw(summary: Summary, path: str) -> None:
    matplotlib.rcParams.update({"font.size": 9.5, "text.color": INK, "svg.hashsalt": "peers"})
    figure = Figure(figsize=(10.5, 7.8), facecolor=PAPER, layout="constrained")
    figure.get_layout_engine().set(w_pad=0.12, h_pad=0.14)
    for axes, column in zip(figure.subplots(3, 3).flat, COLUMNS, strict=True):
        panel(axes, summary, column)
    figure.supxlabel(CAPTION, fontsize=9.5, color=FAINT)
    figure.savefig(path, metadata={"Date": None})


if __name__ == "__main__":
    draw(json.load(sys.stdin), sys.argv[1])
