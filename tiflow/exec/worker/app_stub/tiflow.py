"""A stub on the PYTHONPATH of an app's own interpreter, which loads the executor's tiflow and no other package."""

import os
import sys
from importlib.machinery import FileFinder, SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location

_PACKAGE = os.path.abspath(f"{__file__}/../../../..")
#: Tasks cannot write to the executor's files, which have bytecode for only one version of Python. This directory
#: belongs to the user of the project, so no other project loads what is written there.
_BYTECODE = os.environ.get("TIFLOW_BYTECODE_DIR") or _PACKAGE


class _CachingLoader(SourceFileLoader):
    def get_data(self, path: str) -> bytes:
        cached = _BYTECODE + path.removeprefix(_PACKAGE)
        is_cached = path.endswith(".pyc") and os.path.exists(cached)
        return super().get_data(cached if is_cached else path)

    def set_data(self, path: str, data: bytes, **options: int) -> None:  # type: ignore[override]
        super().set_data(_BYTECODE + path.removeprefix(_PACKAGE), data, **options)


def _finder_for(directory: str) -> FileFinder:
    if not f"{directory}/".startswith(f"{_PACKAGE}/"):
        raise ImportError("not a part of tiflow")
    return FileFinder(directory, (_CachingLoader, [".py"]))


sys.path_hooks.insert(0, _finder_for)
_loader = _CachingLoader("tiflow", f"{_PACKAGE}/__init__.py")
_spec = spec_from_file_location("tiflow", _loader.path, loader=_loader)
assert _spec is not None
sys.modules["tiflow"] = module_from_spec(_spec)
_loader.exec_module(sys.modules["tiflow"])
