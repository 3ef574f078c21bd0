"""The changelog stays short enough for a user to read before an upgrade."""

from pathlib import Path

CHANGELOG = Path(__file__).parents[3] / "CHANGELOG.md"
WORDS_MAX = 2_500


def test_the_changelog_is_short():
    words = len(CHANGELOG.read_text().split())

    assert words <= WORDS_MAX, "keep only what a user notices and the upgrade steps, and explain the rest in docs/"
