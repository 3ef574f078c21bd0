"""Installs a plug-in in a directory, for tests of entry points."""

from collections.abc import Mapping
from pathlib import Path


def write_plugin(directory: Path, name: str, entry_points: str, files: Mapping[str, str]) -> None:
    """Write the package `name` with its metadata. It is installed once `directory` is in `sys.path`."""
    contents = {
        f"{name}-1.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\nSummary: About {name}.\n",
        f"{name}-1.dist-info/entry_points.txt": entry_points,
        f"{name}/__init__.py": "",
    }
    contents |= {f"{name}/{file}": text for file, text in files.items()}
    for file, text in contents.items():
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        (directory / file).write_text(text)
