"""Tests what `make release` refuses before it builds anything. `make test-all ONLY=release` tests the rest."""

from pathlib import Path

import pytest

from scripts.release import RELEASES_PAGE, Refused, check_checkout, check_options, run

RELEASED = "## 1.2.3 - 2030-01-31\n\n- A change.\n"
COMMIT = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--no-gpg-sign", "-m", "test")


@pytest.fixture(autouse=True)
def _directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def commit(version: str, changelog: str) -> None:
    Path("tiflow").mkdir()
    Path("tiflow/__init__.py").write_text(f'__version__ = "{version}"\n')
    Path("CHANGELOG.md").write_text(f"# Changelog\n\n{changelog}")
    Path(RELEASES_PAGE).parent.mkdir(parents=True)
    Path(RELEASES_PAGE).write_text("| 1.2.2 | `0123abcd` |\n")
    run("git", "init")
    run("git", "add", "--all")
    run(*COMMIT)


@pytest.mark.parametrize("file", ["CHANGELOG.md", "untracked.py"])
def test_changes_must_be_committed(file: str):
    commit("1.2.3", f"## Unreleased\n\n{RELEASED}")
    assert check_checkout() == "1.2.3"
    Path(file).write_text("changed")
    with pytest.raises(Refused, match=f"commit or stash them\n.* {file}"):
        check_checkout()


@pytest.mark.parametrize(
    ("version", "changelog", "message"),
    [
        ("1.2.4", RELEASED, "no section for 1.2.4: list its changes under `## 1.2.4 - 2"),
        ("1.2.3", f"## Unreleased\n\n### Added\n\n- More.\n\n{RELEASED}", "has changes under `## Unreleased`"),
        ("1.2.3.dev0", RELEASED, '"1.2.3.dev0" in tiflow/__init__.py: must be three numbers'),
        ("1.2.3rc1", RELEASED, '"1.2.3rc1" in tiflow/__init__.py: must be three numbers'),
    ],
)
def test_the_changelog_must_describe_the_version(version: str, changelog: str, message: str):
    commit(version, changelog)
    with pytest.raises(Refused, match=message):
        check_checkout()


def test_a_version_is_released_from_only_one_commit():
    commit("1.2.3", RELEASED)
    released = run("git", "rev-parse", "HEAD")
    assert check_checkout() == "1.2.3"
    Path(RELEASES_PAGE).write_text(f"| 1.2.3 | `{released}` |\n")
    run(*COMMIT, "--all")
    with pytest.raises(Refused, match=f"was released from another commit: check out {released}"):
        check_checkout()


def test_the_key_must_exist_and_the_image_must_have_no_tag():
    check_options(__file__, "registry.example.com:5000/team/tiflow")
    with pytest.raises(Refused, match=r"KEY = '': .*ssh-keygen"):
        check_options("", "tiflow")
    with pytest.raises(Refused, match="IMAGE = 'tiflow:1': must be a name without a tag"):
        check_options(__file__, "tiflow:1")
