"""The developer's files, virtual environment and screen."""

import os
import re
import sys
from pathlib import Path
from threading import Lock

from tiflow.base.env_file import ENV_FILE, read_env_file
from tiflow.cli.common.output import echo, plural, print_error
from tiflow.client.apps.settings import find_root, read_settings
from tiflow.client.apps.workspace_members import COPIES, copied_members
from tiflow.errors import InvalidArgument
from tiflow.exec.data.layout import WORK_DIR_PATTERN


class Workspace:
    """Describes the current directory for the cluster in `data_dir`. Raises InvalidArgument for a broken `.env`."""

    def __init__(self, data_dir: Path) -> None:
        self.screen = Lock()
        app_root = None
        try:
            app_root = find_root(".")
        except InvalidArgument as error:
            print_error(error)
        self.has_app = app_root is not None
        self.root = app_root or Path.cwd()
        self.variables = read_env_file(self.root)
        self._env_edited_ns = _edited_ns(self.root / ENV_FILE)
        self.venv = _other_venv()
        self._copied_file = re.compile(rf"{re.escape(str(data_dir))}/e\d+/{WORK_DIR_PATTERN}/([^\"\n]+?\.py)\b")

    def print_environment(self) -> None:
        text = f"by default, tasks use the packages of {self.venv or sys.prefix} and the variables of this shell"
        if self.variables:
            text += f", plus {plural(len(self.variables), 'variable')} from {self.root / ENV_FILE}"
        echo(text, err=True)

    def report_env_edit(self) -> None:
        edited_ns = _edited_ns(self.root / ENV_FILE)
        if edited_ns != self._env_edited_ns:
            self._env_edited_ns = edited_ns
            with self.screen:
                echo(f"warning: {ENV_FILE} has changed; restart `tiflow dev` to give tasks the new values", err=True)

    def members(self) -> dict[str, str]:
        """Return the present `copied_members` of the app."""
        try:
            return copied_members(read_settings(self.root))
        except InvalidArgument:  # a deploy reports the problem
            return {}

    def with_own_paths(self, text: str, source: str = "") -> str:
        """Replace the paths of modules in the directories of tasks by their paths in `source`, or in the app."""

        def original(copy: re.Match[str]) -> str:
            path = Path(source or self.root, copy[1])
            if copy[1].startswith(COPIES):
                for directory, place in self.members().items():
                    if Path(copy[1]).is_relative_to(place):
                        path = directory / Path(copy[1]).relative_to(place)
            return str(path) if os.path.isfile(path) else copy[0]

        return self._copied_file.sub(original, text)


def _edited_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0


def _other_venv() -> str:
    """Return the active virtual environment if tiflow is installed elsewhere, as with pipx."""
    venv = os.environ.get("VIRTUAL_ENV", "")
    if not venv or Path(venv).resolve() == Path(sys.prefix).resolve():
        return ""
    return os.path.abspath(venv)
