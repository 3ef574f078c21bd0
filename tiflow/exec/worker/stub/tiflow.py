"""A stub on PYTHONPATH that loads the executor's tiflow: in an app's own interpreter, and in the Python programs that
a task with `packages` or `image` starts."""

import os
import sys
from importlib import import_module
from importlib.machinery import FileFinder, SourceFileLoader
from importlib.util import find_spec, module_from_spec, spec_from_file_location

_STUB = os.path.dirname(os.path.abspath(__file__))
_PACKAGE = os.path.normpath(f"{_STUB}/../../..")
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


def _load_alone() -> None:
    """Load only tiflow from the executor. Its dependencies come from this interpreter's environment."""
    sys.path_hooks.insert(0, _finder_for)
    loader = _CachingLoader("tiflow", f"{_PACKAGE}/__init__.py")
    spec = spec_from_file_location("tiflow", loader.path, loader=loader)
    assert spec is not None
    sys.modules["tiflow"] = module_from_spec(spec)
    loader.exec_module(sys.modules["tiflow"])


def _load_with_dependencies() -> None:
    """Load tiflow with private copies of its dependencies. Another version of Python must have its own tiflow."""
    python, *own_path = os.environ.get("TIFLOW_OWN_PATH", "").split(":")
    fits = python == "{}.{}".format(*sys.version_info)
    path, modules = sys.path[:], dict(sys.modules)
    standard = [one for one in path if one == os.path.dirname(os.__file__) or one.endswith("/lib-dynload")]
    del sys.modules["tiflow"]
    sys.path[:] = standard + own_path if fits else [one for one in path if os.path.abspath(one) != _STUB]
    try:
        import_module("tiflow")
        if fits:
            import_module("tiflow.exec.worker.env_imports").load_beside(modules, own_path)
    finally:
        sys.path[:] = path


if __name__ == "__main__":  # the command `tiflow` of an installed machine has its own environment
    sys.path.remove(_STUB)
    import_module("runpy").run_module("tiflow", run_name="__main__", alter_sys=True)
elif os.environ.get("TIFLOW_INTERPRETER") and find_spec("msgspec") and find_spec("cloudpickle"):
    _load_alone()
else:
    _load_with_dependencies()
