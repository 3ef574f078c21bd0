"""Makes this checkout usable in the environment that runs this script.

It adds the checkout to `sys.path` and registers its entry points. `pip install -e` would do the same, but
needs hatchling, which is otherwise only needed to build a wheel.
"""

import sysconfig
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
SITE = Path(sysconfig.get_path("purelib"))

project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
(SITE / "tiflow-checkout.pth").write_text(f"{ROOT}\n")

info = SITE / "tiflow_checkout-0.dist-info"
info.mkdir(exist_ok=True)
metadata = f"Metadata-Version: 2.1\nName: tiflow-checkout\nVersion: 0\nSummary: {project['description']}\n"
(info / "METADATA").write_text(metadata)
lines = []
for group, entries in project["entry-points"].items():
    lines.append(f"[{group}]\n")
    lines += [f"{key} = {value}\n" for key, value in entries.items()]
(info / "entry_points.txt").write_text("".join(lines))
