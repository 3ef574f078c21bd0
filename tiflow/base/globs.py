"""Finds the files that match a pattern, as a recursive `glob` does, but with a time limit and without loops."""

import glob
import math
import os
import re
from collections.abc import Iterator
from pathlib import Path
from time import monotonic

from tiflow.base.paths import with_slashes
from tiflow.errors import InvalidArgument


def matches(pattern: str, key: str, root: str = ".", limit_s: float = math.inf) -> Iterator[str]:
    """Yield the matches, one directory at a time. Raises InvalidArgument, which names the option `key`."""
    until_s = monotonic() + limit_s
    drive, below = os.path.splitdrive(with_slashes(pattern))
    pending: list[tuple[str, list[str], tuple[str, ...]]] = [("", re.split("/+", below), ())]
    while pending:
        if monotonic() > until_s:
            reason = f"the search took more than {limit_s:g} s; search fewer directories"
            raise InvalidArgument(f"{key} = {pattern}: {reason}")
        directory, (part, *rest), followed = pending.pop()
        path = os.path.join(root, directory)
        if not part and rest:
            pending.append((f"{drive}/", rest, followed))
        elif not part:
            yield from filter(None, [directory])
        elif part == "**" and not rest:
            pending += [(directory, [""], followed), (directory, ["**", "*"], followed)]
        elif part == "**":
            pending.append((directory, rest, followed))
            for name in glob.iglob("*/", root_dir=path):
                link = os.path.join(path, name[:-1])
                target = os.path.realpath(link) if os.path.islink(link) else ""
                if target and Path(path).resolve().is_relative_to(target):
                    continue  # a link to a parent would repeat every match
                if target and target in followed:
                    reason = f"{directory}{name[:-1]} is in a loop of links; remove it, or write * instead of **"
                    raise InvalidArgument(f"{key} = {pattern}: {reason}")
                pending.append((directory + name, [part, *rest], (*followed, target)))
        elif rest:
            pending += [(directory + name, rest, followed) for name in glob.iglob(f"{part}/", root_dir=path)]
        else:
            yield from (directory + name for name in glob.iglob(part, root_dir=path))
