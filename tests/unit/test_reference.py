"""The generated reference matches the code, and the other pages are easy to find and stay short."""

import re
import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
PAGES = {path: path.read_text() for path in DOCS.rglob("*.md")}


def test_the_generated_pages_are_up_to_date(tmp_path: Path):
    subprocess.run([sys.executable, DOCS / "generate.py", tmp_path], check=True)

    committed = {path.name: text for path, text in PAGES.items() if text.startswith("<!-- Generated")}
    assert committed == {path.name: path.read_text() for path in tmp_path.iterdir()}, "run `make docs`"


def test_the_index_lists_every_page():
    listed = {DOCS / link for link in re.findall(r"\]\((\S+\.md)\)", PAGES[DOCS / "index.md"])}

    assert {path for path in PAGES if path not in listed and not path.match("decisions/0*")} == {DOCS / "index.md"}


def test_the_documentation_stays_within_its_budget():
    written = [text for text in PAGES.values() if not text.startswith("<!-- Generated")]

    assert sum(len(text.split()) for text in written) <= 45_000
    assert len((DOCS.parent / "README.md").read_text().splitlines()) <= 150
