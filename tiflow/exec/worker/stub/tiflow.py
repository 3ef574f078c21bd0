"""A stub on PYTHONPATH that loads tiflow in Python programs started by a task with `packages` or `image`."""

import os
import sys
from importlib import import_module

_stub = os.path.dirname(os.path.abspath(__file__))
_python, *_own_path = os.environ.get("TIFLOW_OWN_PATH", "").split(":")
_fits = _python == "{}.{}".format(*sys.version_info)
_path, _modules = sys.path[:], dict(sys.modules)
_standard = [one for one in _path if one == os.path.dirname(os.__file__) or one.endswith("/lib-dynload")]

del sys.modules["tiflow"]
sys.path[:] = _standard + _own_path if _fits else [one for one in _path if os.path.abspath(one) != _stub]
try:
    import_module("tiflow")
    if _fits:
        import_module("tiflow.exec.worker.env_imports").load_beside(_modules, _own_path)
finally:
    sys.path[:] = _path
