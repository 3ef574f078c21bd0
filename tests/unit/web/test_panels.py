"""Panels that installed packages add to the dashboard."""

import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.support.plugins import write_plugin
from tiflow.web.panels import PANEL_BYTES_MAX, read_panels

ENTRY_POINTS = """[tiflow.panels]
good = sample_panels:good.js
nested = sample_panels.web:nested.js
large = sample_panels:large.js
no-file = sample_panels:missing.js
no-package = no_such_package:good.js
outside = sample_panels:../sample_panels/good.js
python = sample_panels:__init__.py
"><script = sample_panels:good.js
"""


def test_unusable_panels_are_left_out_and_no_plugin_is_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    files = {"good.js": "// good", "web/nested.js": "// nested", "large.js": " " * (PANEL_BYTES_MAX + 1)}
    write_plugin(tmp_path, "sample_panels", ENTRY_POINTS, files)
    write_plugin(tmp_path, "damaged", "[tiflow.panels]\nno equals sign\n", {})
    monkeypatch.syspath_prepend(tmp_path)

    with capture_logs() as logs:
        panels = read_panels()

    assert (panels["good"], panels["nested"]) == (b"// good", b"// nested")
    ignored = {"large", "no-file", "no-package", "outside", "python", '"><script'}
    assert {line["job_type"] for line in logs} == ignored
    assert not ignored & panels.keys()
    assert "sample_panels" not in sys.modules
