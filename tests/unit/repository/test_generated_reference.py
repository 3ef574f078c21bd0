"""The generated reference matches the code, and the other pages are easy to find."""

import re
import subprocess
import sys
from pathlib import Path

import tiflow
from tiflow.spec.options import BatchOptions, Options

DOCS = Path(__file__).parents[3] / "docs"
REFERENCE = DOCS / "reference"
PACKAGED_PAGE = DOCS.parent / "tiflow/README.md"
README = (DOCS.parent / "README.md").read_text()
PAGES = {path: path.read_text() for path in DOCS.rglob("*.md")}


def test_the_generated_pages_are_up_to_date(tmp_path: Path):
    subprocess.run([sys.executable, DOCS / "generate.py", tmp_path], check=True)

    committed = {path: text for path, text in PAGES.items() if text.startswith("<!-- Generated")}
    committed[PACKAGED_PAGE] = PACKAGED_PAGE.read_text()
    generated = {DOCS.parent / path.relative_to(tmp_path): path.read_text() for path in tmp_path.rglob("*.md")}
    assert committed == generated, "run `make docs`"


def test_the_api_reference_describes_every_public_name():
    text = "".join(text for path, text in PAGES.items() if path.parent == REFERENCE / "api")

    assert set(tiflow.__all__) <= set(re.findall(r"^## (?:tiflow\.)?(\w+)$", text, re.MULTILINE))


def test_the_api_reference_shows_overloads_with_their_defaults():
    assert "def start(*args: P.args, **kwargs: P.kwargs) -> Job[R]" in PAGES[REFERENCE / "api/tasks.md"]
    assert "= Ellipsis" not in PAGES[REFERENCE / "api/jobs.md"]


def test_the_reference_describes_every_option_once():
    described = re.findall(r"^### (\w+)$", PAGES[REFERENCE / "options.md"], re.MULTILINE)

    assert sorted(described) == sorted(Options.__annotations__ | BatchOptions.__annotations__)


def test_the_readme_quotes_the_production_benchmark():
    header, *measured = table_after("begin bench-production", PAGES[REFERENCE / "benchmarks.md"])
    systems, *quoted = table_after("begin bench-production", README)
    columns = [header.index(system) for system in systems[1:]]
    figures = [[row[column] for column in columns] for row in measured]

    assert quoted
    assert [row for row in quoted if row[1:] not in figures] == []


def test_the_reasons_for_tiflow_contain_no_figures_that_a_benchmark_could_outdate():
    for page in (README, PAGES[DOCS / "index.md"]):
        reasons = page.partition("## Why tiflow")[2].partition("\n## ")[0]
        assert re.findall(r"\d+", reasons) == []


def table_after(marker: str, page: str) -> list[list[str]]:
    """Return the cells of the first table after the marker, without emphasis."""
    header, _rule, *rows = re.findall(r"(?:^\|.*\n)+", page.partition(marker)[2], re.MULTILINE)[0].splitlines()
    return [[cell.replace("*", "").strip() for cell in row.split("|")[1:-1]] for row in (header, *rows)]


def test_the_index_lists_every_page():
    listed = set()
    roots = {DOCS / "index.md", DOCS / "contributing/README.md"}
    for index in (*roots, REFERENCE / "api/README.md", DOCS / "contributing/decisions/README.md"):
        listed |= {index.parent / link for link in re.findall(r"\]\((\S+\.md)\)", PAGES[index])}

    assert set(PAGES) - listed == roots


def test_the_navigation_of_users_has_no_page_for_contributors():
    assert "contributing/" not in PAGES[DOCS / "index.md"]


def test_the_first_pages_stay_short():
    assert len(README.split()) < 1_000
    assert len(PAGES[DOCS / "one-page.md"].split()) <= 1_500
