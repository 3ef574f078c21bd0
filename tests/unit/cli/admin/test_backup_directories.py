"""Which backup a command takes from a directory."""

from pathlib import Path

import pytest

from tiflow.cli.admin.backup import local_file
from tiflow.errors import InvalidArgument


@pytest.mark.parametrize("other", ["now.backup", "tiflow-b-20260101T000000Z.backup"])
def test_a_directory_stands_for_its_newest_backup_only_if_the_names_tell_which_that_is(tmp_path: Path, other: str):
    for name in "tiflow-a-20260101T000000Z.backup", "tiflow-a-20260102T000000Z.backup", "notes.txt":
        (tmp_path / name).touch()
    with local_file(str(tmp_path)) as file:
        assert file.name == "tiflow-a-20260102T000000Z.backup"

    (tmp_path / other).touch()

    with pytest.raises(InvalidArgument, match=f"specify a file .* {file.name}"), local_file(str(tmp_path)):
        pass
