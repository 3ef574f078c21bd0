"""The user's own modules as part of a job, so that it keeps running the code with which it was submitted."""

import linecache
import sys
import zlib
from collections.abc import Mapping
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType
from typing import Any, TypeAlias

from msgspec import msgpack

Sources: TypeAlias = Mapping[str, tuple[str, bytes]]  #: by the name of a module: its file, and the content

_decode = msgpack.Decoder(dict[str, tuple[str, bytes]]).decode


def pack(sources: Sources) -> bytes:
    """Equal sources give equal bytes."""
    return zlib.compress(msgpack.encode(dict(sorted(sources.items())))) if sources else b""


def source_of(file: str, spec: object) -> bytes:
    """Return the content of the file of a module, also of one that `install` has provided. Raises OSError."""
    loader = getattr(spec, "loader", None)
    return (loader if isinstance(loader, _Loader) else SourceFileLoader("", file)).get_data(file)


def install(packed: bytes) -> None:
    """Import these modules from the given sources from now on. Their files need not exist."""
    sources = _decode(zlib.decompress(packed))
    for name in sources:
        if name in sys.modules and name.partition(".")[0] != "tiflow":  # the user's may shadow one that was preloaded
            del sys.modules[name]
    sys.meta_path.insert(0, _Finder(sources))


class _Finder:
    def __init__(self, sources: Sources) -> None:
        self._sources = sources

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in self._sources:
            return None
        file, source = self._sources[name]
        directory, _, base = file.rpartition("/")
        spec = ModuleSpec(name, _Loader(name, file, source), origin=file)
        spec.has_location = True
        if base == "__init__.py":
            spec.submodule_search_locations = [directory]
        return spec


class _Loader(SourceFileLoader):
    def __init__(self, name: str, file: str, source: bytes) -> None:
        super().__init__(name, file)
        self._source = source

    def get_data(self, path: str) -> bytes:
        return self._source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        lines = self._source.decode(errors="replace").splitlines(keepends=True)
        linecache.cache[self.path] = len(self._source), None, lines, self.path  # for tracebacks; the file may differ
        return compile(self._source, self.path, "exec", dont_inherit=True)
