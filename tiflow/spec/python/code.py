"""The code of a durable job as it was at its submission: its function, its script, and the user's modules."""

import linecache
import sys
import zlib
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType
from typing import Any, TypeAlias

from msgspec import Struct, msgpack

Sources: TypeAlias = dict[str, tuple[str, bytes]]  #: by the name of a module: its file, and the content


class Code(Struct, array_like=True):
    """The content of `Python.code`."""

    function: str  #: of the job that was submitted; with the next two as in `Python`
    pickled: bytes
    main: bytes
    modules: bytes  #: see `pack`


decode = msgpack.Decoder(Code).decode
_decode_sources = msgpack.Decoder(Sources).decode


def encode(function: str, pickled: bytes, main: bytes, modules: bytes) -> bytes:
    return msgpack.encode(Code(function, pickled and zlib.compress(pickled), main, modules))


def pack(sources: Sources) -> bytes:
    """Equal sources give equal bytes."""
    return zlib.compress(msgpack.encode(dict(sorted(sources.items())))) if sources else b""


def source_of(file: str, spec: object) -> bytes:
    """Return the content of the file of a module, also of one that `install` has provided. Raises OSError."""
    loader = getattr(spec, "loader", None)
    return (loader if isinstance(loader, _Loader) else SourceFileLoader("", file)).get_data(file)


def install(data: bytes) -> Code:
    """Import the modules of encoded code from its sources from now on, whatever their files have. Return the code."""
    code = decode(data)
    code.pickled = code.pickled and zlib.decompress(code.pickled)
    sources = _decode_sources(zlib.decompress(code.modules)) if code.modules else {}
    for name in sources:
        if name in sys.modules and name.partition(".")[0] != "tiflow":  # the user's may shadow one that was preloaded
            del sys.modules[name]
    sys.meta_path.insert(0, _Finder(sources))
    return code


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
