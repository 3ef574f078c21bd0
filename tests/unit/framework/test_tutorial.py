"""docs/guides/job-type.md shows the files of examples/job-type. They run in tests/system."""

import re
from pathlib import Path

TOP = Path(__file__).parents[3]
EXAMPLE = TOP / "examples" / "job-type"


def test_the_tutorial_has_the_files_of_the_example():
    text = (TOP / "docs" / "guides" / "job-type.md").read_text()
    files = dict(re.findall(r"[Ss]ave\s+this as\s+`([\w.]+)`:\n\n```[\w ]+\n(.*?)```", text, re.DOTALL))
    (entry_point,) = re.findall(r"```toml fragment\n(.*?)```", text, re.DOTALL)
    example = {path.name: path.read_text() for path in EXAMPLE.iterdir() if path.is_file()}

    assert entry_point in example.pop("pyproject.toml")
    assert files == example
