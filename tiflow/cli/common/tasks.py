"""The option `--task`, which takes the index of a task."""

import click

TASK = click.IntRange(0, (1 << 32) - 1)
