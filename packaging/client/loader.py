"""Loads the package `tiflow` of tiflow-client. If the full tiflow is installed, too, Python prefers that package to
this module. Unlike a .pth file, this also works after `pip install --target`."""

import os
import sys
from importlib.util import module_from_spec, spec_from_file_location

if __name__ == "__main__":
    sys.exit(
        "tiflow: error: the command line needs more than tiflow-client; run `pip install .` in a checkout of tiflow, "
        "which may use a separate virtual environment"
    )

_spec = spec_from_file_location(
    "tiflow", os.path.join(os.path.dirname(__file__), "tiflow_client", "tiflow", "__init__.py")
)
sys.modules["tiflow"] = module_from_spec(_spec)
_spec.loader.exec_module(sys.modules["tiflow"])
