"""Items that are read from file names and from the lines of a file."""

import glob
import os
from itertools import count, product
from pathlib import Path

import pytest

from tiflow.errors import InvalidArgument
from tiflow.spec.data.sources import read_items


def test_patterns_match_as_in_the_standard_library(tmp_path: Path):
    for name in ("a/a/a", "a/b.txt", "a/.hidden/a", "b", "[c]/a"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "link").symlink_to("a")
    (tmp_path / "a/broken").symlink_to("none")

    for parts in product(["a", "*", "**", ".*", "[[]c]"], ["a", "?", "**"], ["", "/", "/*", "/**", "/**/a", "/none"]):
        pattern = "{}/{}/{}{}".format(glob.escape(str(tmp_path)), *parts)
        wanted = {name for name in glob.glob(pattern, recursive=True) if os.path.lexists(name)}
        try:
            assert read_items(pattern, "") == sorted(wanted), pattern
        except InvalidArgument as error:  # the directory in which the search begins is missing
            assert not wanted, error  # noqa: PT017


def test_a_search_that_finds_nothing_ends_at_its_time_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.base.globs.monotonic", count().__next__)
    for number in range(100):
        (tmp_path / str(number)).mkdir()
    with pytest.raises(InvalidArgument, match="the search took more than 100 s"):
        read_items(f"{tmp_path}/**/none", "", 100)


def test_only_line_ends_separate_items(tmp_path: Path):
    (tmp_path / "list").write_bytes("a\fb\u2028c\r\nd\n".encode())
    assert read_items("", f"{tmp_path}/list") == ["a\fb\u2028c", "d"]


def test_a_file_whose_name_is_not_utf_8_is_named(tmp_path: Path):
    (tmp_path / os.fsdecode(b"caf\xe9")).touch()
    with pytest.raises(InvalidArgument, match=r"caf\\xe9' is not UTF-8; rename"):
        read_items(f"{tmp_path}/*", "")


def test_links_to_parents_repeat_no_item_and_other_loops_are_refused(tmp_path: Path):
    for month, parent in (("11", ".."), ("12", "../..")):
        (tmp_path / month).mkdir()
        (tmp_path / month / "all").symlink_to(parent)
        (tmp_path / month / "same").symlink_to(".")
    (tmp_path / "11/a.txt").touch()
    assert read_items(f"{tmp_path}/**/*.txt", "", 10) == [f"{tmp_path}/11/a.txt"]

    (tmp_path / "11/next").symlink_to("../12")
    (tmp_path / "12/previous").symlink_to("../11")
    with pytest.raises(InvalidArgument, match=r"items-glob = .*/(next|previous) is in a loop of links; remove it"):
        read_items(f"{tmp_path}/**/*.txt", "", 10)
