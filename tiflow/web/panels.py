"""The panels that installed packages add to the page of a job.

A panel is one JavaScript module. Its entry point is named after a job type, and has the value `PACKAGE:FILE`. A
master only reads the file; it never imports the package.
"""

import re
from importlib.util import find_spec
from pathlib import Path

import structlog

from tiflow.base.entry_points import find_entry_points

GROUP = "tiflow.panels"
PANEL_BYTES_MAX = 64 << 10

log = structlog.get_logger()


def read_panels() -> dict[str, bytes]:
    """Return the code of each panel by job type. An unusable panel is logged and left out."""
    panels = {}
    for job_type, point in find_entry_points(GROUP).items():
        try:
            panels[job_type] = _read_panel(job_type, point.value)
        except (OSError, ValueError) as error:
            log.warning("panel_ignored", job_type=job_type, entry_point=point.value, reason=str(error))
    return panels


def _read_panel(job_type: str, entry: str) -> bytes:
    if not re.fullmatch(r"\w[\w.-]*", job_type, re.ASCII):
        raise ValueError("the name must be the name of a job type")
    match = re.fullmatch(r"(\w+(?:\.\w+)*):(\w+\.js)", entry)
    if match is None:
        raise ValueError("the value must be PACKAGE:FILE, for example primes:panel.js")
    package, *subpackages = match[1].split(".")
    spec = find_spec(package)  # with a dotted name, this would import the parent package
    if spec is None or not spec.submodule_search_locations:
        raise ValueError(f"there is no package {package}; install the plug-in again")
    path = Path(spec.submodule_search_locations[0], *subpackages, match[2])
    size = path.stat().st_size
    if size > PANEL_BYTES_MAX:
        raise ValueError(f"{path} has {size} bytes; a panel may have at most {PANEL_BYTES_MAX}")
    return path.read_bytes()
