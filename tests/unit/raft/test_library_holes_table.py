"""Checks that the table of defects in docs/contributing/pysyncobj.md matches the tests and the code."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/contributing/pysyncobj.md"
ROWS = re.findall(r"^\| (?!Defect in pysyncobj|---)(.*) \| (.*) \| (.*) \|$", PAGE.read_text(), re.M)


def test_the_table_lists_exactly_the_existing_tests():
    tests = {
        name
        for path in Path(__file__).parent.glob("test_library_holes_*.py")
        if path != Path(__file__)
        for name in re.findall(r"^(?:async )?def (test_\w+)", path.read_text(), re.M)
    }
    listed = [re.findall(r"`(test_\w+)`", cell) for _, _, cell in ROWS]

    assert all(listed)
    assert {name for names in listed for name in names} == tests


def test_each_replacement_exists_in_the_listed_file():
    replacements = [found for _, cell, _ in ROWS for found in re.findall(r"`([\w/]+\.py): (\w+)`", cell)]

    assert len(replacements) >= len(ROWS)
    for file, name in replacements:
        path = ROOT / "tiflow" / file
        assert re.search(rf"\b{name}\b", path.read_text()), f"{name} is not in {file}"
