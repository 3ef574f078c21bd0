"""The files of the dashboard."""

import gzip
import hashlib

from tiflow.web.dashboard import DIRECTORY


def test_the_libraries_are_as_they_were_downloaded():
    notices = DIRECTORY / "vendor/LICENSES.txt"
    for file in set(notices.parent.iterdir()) - {notices}:
        digest = hashlib.sha256(file.read_bytes()).hexdigest()
        assert f"{file.name}: {digest}" in notices.read_text(), "run `make web-vendor`"


def test_all_pages_together_are_small():
    """The limits only catch a large library that was added by accident. Raise them if a feature needs the room."""
    sizes = {file: len(gzip.compress(file.read_bytes())) for file in DIRECTORY.rglob("*.js")}
    on_demand = sizes.pop(DIRECTORY / "vendor/uplot.js") + sizes.pop(DIRECTORY / "vendor/dagre.js")
    assert on_demand < 200_000
    assert sum(sizes.values()) < 400_000


def test_lines_are_short():
    """Prettier does not break templates, strings or comments."""
    too_long = [
        f"{file.relative_to(DIRECTORY)}:{number}"
        for file in DIRECTORY.rglob("*")
        if file.suffix in (".js", ".css") and file.parent.name != "vendor"
        for number, line in enumerate(file.read_text(encoding="utf-8").splitlines(), 1)
        if len(line) > 118
    ]
    assert too_long == []
