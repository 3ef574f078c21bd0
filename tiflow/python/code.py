"""The code of a durable job as it was at its submission: its function, its script, and the user's modules.

The code does not contain the directories that it came from, so every checkout of the same files gives the same bytes.
"""

import linecache
import os
import sys
import zlib
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import PurePath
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
    """Encode modules, with each file named relative to the directory from which it was imported."""
    if not sources:
        return b""
    relative = {}
    for name, (file, source) in sorted(sources.items()):
        parts = PurePath(file).parts
        depth = 1 + name.count(".") + (parts[-1] == "__init__.py")
        relative[name] = "/".join(parts[-depth:]), source
    return zlib.compress(msgpack.encode(relative))


def source_of(file: str, spec: object) -> bytes:
    """Return the content of the file of a module, also of one that `install` has provided. Raises OSError."""
    loader = getattr(spec, "loader", None)
    return (loader if isinstance(loader, _Loader) else SourceFileLoader("", file)).get_data(file)


def install(data: bytes, directories: Sequence[str]) -> Code:
    """Import the modules of encoded code from its sources from now on, whatever their files have. Return the code.

    `directories` is the import path of the job, in which modules look for the data files beside them.
    """
    code = decode(data)
    code.pickled = code.pickled and zlib.decompress(code.pickled)
    sources = _decode_sources(zlib.decompress(code.modules)) if code.modules else {}
    for name in sources:
        if name in sys.modules and name.partition(".")[0] != "tiflow":  # the user's may shadow one that was preloaded
            del sys.modules[name]
    sys.meta_path.insert(0, _Finder(sources, directories))
    return code


class _Finder:
    def __init__(self, sources: Sources, directories: Sequence[str]) -> None:
        self._sources = sources
        self._directories = directories

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in self._sources:
            return None
        relative, source = self._sources[name]
        candidates = [os.path.join(directory, relative) for directory in self._directories]
        file = next(filter(os.path.exists, candidates), candidates[0])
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
