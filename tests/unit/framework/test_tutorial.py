"""docs/tutorial-job-type.md contains the files of examples/job-type. They run in tests/system."""

import re
from pathlib import Path

TOP = Path(__file__).parents[3]
EXAMPLE = TOP / "examples" / "job-type"


def test_the_tutorial_has_the_files_of_the_example():
    text = (TOP / "docs" / "tutorial-job-type.md").read_text()
    files = dict(re.findall(r"[Ss]ave\s+this as `([\w.]+)`:\n\n```[\w ]+\n(.*?)```", text, re.DOTALL))

    assert files == {path.name: path.read_text() for path in EXAMPLE.iterdir() if path.is_file()}
