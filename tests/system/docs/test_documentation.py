"""The code blocks of the README and of docs/ work as they are written, and print what the pages show."""

import re
import shlex
from contextlib import closing
from pathlib import Path

import click
import pytest

from tests.support.cluster import REPOSITORY
from tests.system.docs.reader import NOT_RUN, Reader, blocks, missing_lines
from tests.system.upgrade.releases import PREVIOUS, extract
from tiflow.cli.main import cli

DOCS = REPOSITORY / "docs"
#: one-server.md needs root and systemd, so ../deploy/install_sh_with_systemd.py runs its blocks.
TUTORIALS = sorted(page for page in DOCS.glob("start/*.md") if page.stem != "one-server")
PAGES = [REPOSITORY / "README.md", REPOSITORY / "CONTRIBUTING.md", *sorted(DOCS.rglob("*.md"))]
WITH_CODE = [page for page in PAGES if blocks(page) and page.stem != "search-index"]  # see with_search_model.py


def name_of(page: Path) -> str:
    return f"{page.parent.name}/{page.stem}".removeprefix(f"{REPOSITORY.name}/")


def with_tier(page: Path) -> object:
    """Each page starts a cluster, so only the README and the tutorials run in every build."""
    is_read_first = page in TUTORIALS or page.name in ("README.md", "one-page.md")
    return pytest.param(page, marks=pytest.mark.tier(2 if is_read_first else 3), id=name_of(page))


@pytest.mark.parametrize("page", [with_tier(page) for page in WITH_CODE if page.stem != "one-server"])
def test_the_examples_of_a_page_work(page: Path, tmp_path: Path):
    follow(page, tmp_path)


@pytest.mark.tier(3)
def test_the_examples_of_the_previous_release_still_work(tmp_path: Path, subtests: pytest.Subtests):
    """The test above covers the pages that still have all their old examples."""
    old = extract(PREVIOUS, tmp_path / "old", ("README.md", "docs"))

    def examples(page: Path) -> set[str]:
        return {block.text for block in blocks(page) if block.kind not in NOT_RUN} if page.exists() else set()

    for number, page in enumerate(sorted(old.rglob("*.md"))):
        name = page.relative_to(old)
        is_for_users = not {"contributing", "api"} & set(name.parts)
        is_run_elsewhere = page.stem in ("install", "one-server", "search-index")
        if is_for_users and not is_run_elsewhere and examples(page) - examples(REPOSITORY / name):
            with subtests.test(str(name)):
                page.write_text(page.read_text().replace("missed skip)", "missed run-once)"))  # an upgrade step
                (directory := tmp_path / str(number)).mkdir()
                follow(page, directory)


def follow(page: Path, tmp_path: Path) -> None:
    runnable = "".join(block.text for block in blocks(page) if block.kind in ("console", "python"))
    starts_its_cluster = page.parent.name == "start" or re.search(r"^\$ .*tiflow dev", runnable, re.MULTILINE)

    with closing(Reader(tmp_path)) as reader:
        if "examples/" in runnable:
            reader.enter_checkout()
        if runnable and not starts_its_cluster:
            reader.type("env -C ~ tiflow dev")  # in the reader's directory, it would deploy apps itself
        reader.follow(page)


@pytest.mark.parametrize("page", TUTORIALS, ids=name_of)
def test_a_tutorial_has_only_blocks_that_are_run(page: Path):
    assert {block.kind for block in blocks(page)} <= {"console", "python", "toml", "diff"}


def test_output_may_differ_only_in_what_varies_between_runs():
    shown = "job a-1nk728wb8kghj succeeded after 3.04s\n42\n42\nm0  leader  1"

    assert missing_lines(shown, "job a-1nk7zzzzzzzzz succeeded after 9ms\n42\n42\nm2  leader  7") == []
    assert missing_lines(shown, "job a-1nk728wb8kghj failed after 3.04s\n42\n43\nm0  follower  1") == [
        "job a-1nk728wb8kghj succeeded after 3.04s",
        "42",
        "m0  leader  1",
    ]
    assert missing_lines("result:    42", "result:    43") == ["result:    42"]
    assert missing_lines("m3  127.0.0.3:10240  leader", "m1  127.0.0.1:18659  leader") == []


@pytest.mark.parametrize("page", WITH_CODE, ids=name_of)
def test_all_commands_of_a_page_exist(page: Path):
    """This also checks the names and options of commands that need other machines."""
    texts = [block.text for block in blocks(page) if block.kind in ("shell", "console")]
    text = "\n".join("\n".join(re.findall(r"^\$ ((?:.*\\\n)*.*)", one, re.MULTILINE)) or one for one in texts)
    for line in re.split(r"&&|\n| \| (?=tiflow)", text.replace("\\\n", " ")):
        words = shlex.split(line, comments=True)
        if "|" in words:  # the options after a pipe belong to another program
            words = words[: words.index("|")]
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
                    assert command.invoke_without_command or "--version" in words, line
                    break
                command, context, rest = found, click.Context(found, info_name=rest[0], parent=context), rest[1:]
            else:
                command.make_parser(context).parse_args(list(rest))


def test_the_tests_that_the_page_on_security_names_exist():
    links = re.findall(r'\]\(\.\./\.\./(tests/\S+) "(\w+)"\)', (DOCS / "operate/security.md").read_text())

    assert len(links) > 10
    assert [name for file, name in links if f"def {name}(" not in (REPOSITORY / file).read_text()] == []
