"""docs/compare.md contains the files of examples/compare, and counts their lines. They run in the third tier."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/compare.md").read_text()


@pytest.mark.parametrize("job", ["frames", "grep", "fetch", "nightly"])
def test_the_page_has_the_programs_and_their_numbers_of_lines(job: str):
    counts = []
    for tool in ("tiflow", "dask", "prefect"):
        texts = [file.read_text() for file in ROOT.glob(f"examples/compare/{job}_{tool}.*")]
        assert texts
        assert [text for text in texts if f"\n{text}```" not in PAGE] == []
        commands = 1 if job == "nightly" else 0  # that installs the schedule
        counts.append(len(re.findall(r"^.+$", "".join(texts), re.MULTILINE)) + commands)

    assert f"(#{job}) | {' | '.join(map(str, counts))} |" in PAGE
