"""The code blocks of README.md and docs/ work as they are written, from an empty directory."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import click
import pytest

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tiflow.cli.main import cli
from tiflow.cli.servers.dev import READY_S_MAX
from tiflow.client.submission import check

PAGES = [REPOSITORY / "README.md", REPOSITORY / "CONTRIBUTING.md", *sorted((REPOSITORY / "docs").glob("*.md"))]
#: lines whose effect this test already has, and targets that other tests run
PROVIDED = re.compile(r"make |\. \.venv/bin/activate")
DEV = re.compile(r"^.*\btiflow dev\b.*$", re.MULTILINE)


class Block(NamedTuple):
    line: int
    kind: str  #: after the fence: "shell", "python", "toml", "toml fragment", "console", "text" …
    text: str
    file: str  #: the name under which the page tells its reader to save it; empty: none


def blocks(page: Path) -> list[Block]:
    """
    - shell: commands that succeed
    - python: a complete script
    - toml: a complete job file
    - console: commands that need other machines or programs
    - all others are not run
    """
    text = page.read_text()
    found = []
    for match in re.finditer(r"^```(\w[\w ]*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        before = text[: match.start()]
        saved = re.findall(r"[Ss]ave\s+this as `([\w./-]+)`", before.rstrip().rpartition("\n\n")[2])
        found.append(Block(before.count("\n") + 1, match[1], match[2], saved[-1] if saved else ""))
    return found


@contextmanager
def dev(command: str, directory: Path, environment: dict[str, str]) -> Iterator[str]:
    """Run `tiflow dev` as a page says, but on free ports. Yields the addresses of the masters."""
    data = directory / "dev"
    process = subprocess.Popen(
        ["bash", "-c", f"exec env {command} --port-base 0 --data-dir {data}"], cwd=directory, env=environment
    )
    try:
        # it gives up by itself, and says why
        eventually(lambda: (data / "dev.json").exists() or process.poll() is not None, within_s=2 * READY_S_MAX)
        assert process.poll() is None, [path.read_text() for path in data.glob("*.log")]
        yield json.loads((data / "dev.json").read_text())["master_addrs"]
    finally:
        process.terminate()
        process.wait(30 * SLOWDOWN)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_examples_of_a_page_work(page: Path, cluster: Cluster, stack: ExitStack, tmp_path: Path):
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "TIFLOW_MASTER_ADDRS": cluster.master_addrs,
        "HOME": str(tmp_path),
    }

    def run(block: Block, *command: str) -> None:
        log = tmp_path / "output.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command, cwd=tmp_path, env=environment, stdout=output, stderr=output, start_new_session=True
            )
            try:
                code = process.wait(60 * SLOWDOWN)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # with what a failed block has left behind
        assert code == 0, f"{page.name}, line {block.line}:\n{block.text}\n{log.read_text()}"

    for block in blocks(page):
        file = tmp_path / (block.file or f"example-{block.line}.{'py' if block.kind == 'python' else 'toml'}")
        if block.kind == "python":
            file.write_text(block.text)
            run(block, sys.executable, str(file))
        elif block.kind == "toml":
            file.write_text(block.text)
            check(tiflow.load_job(str(file), id="example"))
        elif block.file:
            file.write_text(block.text)
        elif block.kind == "shell" and (command := DEV.search(block.text)):
            environment["TIFLOW_MASTER_ADDRS"] = stack.enter_context(dev(command[0], tmp_path, environment))
        elif block.kind == "shell":
            lines = [line for line in block.text.splitlines() if not PROVIDED.match(line)]
            run(block, "bash", "-euo", "pipefail", "-c", "\n".join(lines))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_all_commands_of_a_page_exist(page: Path):
    """Also those that need other machines: their names and options."""
    texts = [block.text for block in blocks(page) if block.kind in ("shell", "console")]
    text = "\n".join("\n".join(re.findall(r"^\$ ((?:.*\\\n)*.*)", one, re.MULTILINE)) or one for one in texts)
    for line in re.split(r"&&|\n| \| (?=tiflow)", text.replace("\\\n", " ")):
        words = shlex.split(line, comments=True)
        if words[:1] == ["make"]:
            targets = [word for word in words[1:] if re.fullmatch(r"[a-z_-]+", word)]
            assert all(f"\n{target}:" in (REPOSITORY / "Makefile").read_text() for target in targets), line
        if words and words[0] in ("tiflow", "./bin/tiflow", "bin/tiflow", "/tiflow"):
            command, context = cli, click.Context(cli, info_name="tiflow")
            rest = words[1:]
            while isinstance(command, click.Group):
                _, rest, _ = command.make_parser(context).parse_args(list(rest))
                found = command.get_command(context, rest[0]) if rest else None
                if found is None:
                    assert command.invoke_without_command, line
                    break
                command, context, rest = found, click.Context(found, info_name=rest[0], parent=context), rest[1:]
            else:
                command.make_parser(context).parse_args(list(rest))


def test_the_tests_that_the_page_on_security_names_exist():
    links = re.findall(r'\]\(\.\./(tests/\S+) "(\w+)"\)', (REPOSITORY / "docs/security.md").read_text())

    assert len(links) > 15
    assert [name for file, name in links if f"def {name}(" not in (REPOSITORY / file).read_text()] == []
