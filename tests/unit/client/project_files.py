"""Creates the files of a user's project."""

from collections.abc import Mapping
from pathlib import Path


def write(top: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
