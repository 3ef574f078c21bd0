"""`make docs`: the documentation as a site."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.system.dashboard.browser import PROGRAM, new_browser

ROOT = Path(__file__).parents[3]


@pytest.mark.tier(3)
def test_the_site_builds_without_broken_links_and_loads_nothing_from_other_hosts(tmp_path: Path):
    command = [
        sys.executable,
        "-m",
        "sphinx",
        "--fail-on-warning",
        "--keep-going",
        "-q",
        "-b",
        "html",
        "docs",
        str(tmp_path),
    ]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    loaded = re.compile(
        r"""<(?:script|img|iframe)[^>]+src="[^"]*//|<link[^>]+rel="(?!canonical)[^>]+href="[^"]*//|@import|url\(["']?https?:"""
    )
    files = [path for suffix in ("html", "css") for path in tmp_path.rglob(f"*.{suffix}")]
    assert len(files) > 20
    assert [path.name for path in files if loaded.search(path.read_text())] == []
    assert "start_map" in (tmp_path / "searchindex.js").read_text()
    open_groups = re.findall(r"<details open><summary>([^<]+)", (tmp_path / "start/install.html").read_text())
    assert open_groups == ["Get started"]
    assert not (tmp_path / "contributing").exists()
    links = re.findall(r"\]\((\S+)\)", (tmp_path / "llms.txt").read_text())
    assert "one-page" in "".join(links[:2])
    assert [link for link in links if not (tmp_path / link).is_file()] == []
    if PROGRAM:
        check_search(tmp_path)


def check_search(site: Path) -> None:
    first_hits = {
        "batch": "guides/batches",
        "event": "guides/events",
        "cache": "guides/nightly-pipeline",
        "debounce": "concepts/jobs",
        "throttle": "guides/rate-limited-api",
        "memoize": "reference/terms",
    }
    with new_browser() as browser:
        page = browser.new_page()
        for word, expected in first_hits.items():
            page.goto(f"{(site / 'search.html').as_uri()}?q={word}")
            expect(page.locator(".search-summary")).to_contain_text("Search finished")
            hits = [str(link.get_attribute("href")) for link in page.locator("ul.search > li > a").all()]
            assert hits[0].startswith(expected), word
