"""The errors of `tiflow cluster backup` name their remedy."""

from pathlib import Path

import pytest

from tiflow.cli.main import main


def test_an_offline_backup_asks_for_a_ca_that_is_not_in_the_data_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    (tmp_path / "tls").mkdir()
    (tmp_path / "tls/master.pem").touch()

    assert main(["cluster", "backup", "--offline", str(tmp_path), str(tmp_path / "backup")]) != 0
    assert "--ca-path: is required" in capsys.readouterr().err


def test_a_directory_with_the_backups_of_two_clusters_is_refused_with_the_newest_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    older, newer = "tiflow-b-20260101T000000Z.backup", "tiflow-a-20260102T000000Z.backup"
    for name in (older, newer):
        (tmp_path / name).touch()

    assert main(["cluster", "backup", "--verify", str(tmp_path)]) != 0
    assert newer in capsys.readouterr().err
