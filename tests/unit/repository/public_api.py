"""The public API as the reference documents it. Run this module to record it for a release."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

REFERENCE = Path(__file__).parents[3] / "docs/reference"
RELEASED = Path(__file__).with_name("released_api.txt")

#: each public name, command or route, with its parameters, attributes, flags or fields
Api = dict[str, set[str]]


def documented() -> Api:
    api: Api = defaultdict(set)
    for name, members in (*_python(), *_options(), *_commands(), *_routes()):
        api[name].update(members)
    return dict(api)


def released() -> Api:
    lines = (line.partition(" =") for line in RELEASED.read_text().splitlines())
    return {name: set(members.split()) for name, _, members in lines}


def changed_names(old: Api, new: Api) -> set[str]:
    """Return what was added or removed. A new name stands for its members too."""
    members = [old[name] ^ new[name] for name in old.keys() & new.keys()]
    return (old.keys() ^ new.keys()).union(*members)


def _sections(page: Path) -> Iterator[tuple[str, str]]:
    _, *parts = re.split(r"^#{2,} (.+)\n", page.read_text(), flags=re.MULTILINE)
    return zip(parts[::2], parts[1::2], strict=True)


def _python() -> Iterator[tuple[str, list[str]]]:
    for page in sorted(REFERENCE.glob("api/*.md")):
        for name, text in _sections(page):
            yield name, re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE)
            # Only the signatures come directly after a heading. Later blocks are examples.
            if signatures := re.match(r"\s*```python fragment\n(.*?)```", text, re.DOTALL):
                yield name, [node.arg for node in ast.walk(ast.parse(signatures[1])) if isinstance(node, ast.arg)]


def _options() -> Iterator[tuple[str, list[str]]]:
    yield "options", re.findall(r"^### (\w+)$", (REFERENCE / "options.md").read_text(), re.MULTILINE)


def _commands() -> Iterator[tuple[str, list[str]]]:
    for command, text in _sections(REFERENCE / "cli.md"):
        declarations = re.findall(r"^  (-.*?)(?:  |$)", text, re.MULTILINE)
        yield command, re.findall(r"(?<![\w-])--?\w[\w-]*", " ".join(declarations))


def _routes() -> Iterator[tuple[str, list[str]]]:
    for line in (REFERENCE / "rest.md").read_text().splitlines():
        if line.startswith("| `"):
            route, *_, query, body = line.strip("|").split("|")
            yield route.strip(" `"), re.findall(r"`(\w+)`", query + body)


if __name__ == "__main__":
    entries = sorted(documented().items())
    RELEASED.write_text("".join(" ".join([name, "=", *sorted(members)]) + "\n" for name, members in entries))
