"""The changelog stays short enough for a user to read before an upgrade, and omits no change of the API."""

import re
from pathlib import Path

import pytest

from tests.unit.repository import public_api
from tests.unit.repository.public_api import Api

CHANGELOG = Path(__file__).parents[3] / "CHANGELOG.md"
WORDS_MAX = 2_500


def test_the_changelog_is_short():
    words = len(CHANGELOG.read_text().split())

    assert words <= WORDS_MAX, "keep only what a user notices and the upgrade steps, and explain the rest in docs/"


def unmentioned(old: Api, new: Api, changelog: str) -> list[str]:
    unreleased = changelog.partition("\n## Unreleased\n")[2].partition("\n## ")[0]
    code = "\n".join(re.findall(r"`([^`]+)`", unreleased))
    names = public_api.changed_names(old, new)
    return sorted(name for name in names if not re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", code))


def test_the_changelog_names_each_change_of_the_public_api():
    missing = unmentioned(public_api.released(), public_api.documented(), CHANGELOG.read_text())

    assert missing == [], "name these in backticks below `## Unreleased` in CHANGELOG.md"


@pytest.mark.parametrize(
    ("name", "member"),
    [
        ("Job.result", "timeout"),
        ("Job", "is_new"),
        ("Outbox", "old_keys"),
        ("options", "retries"),
        ("tiflow deploy", "--guard"),
        ("GET jobs/{id}", "wait"),
    ],
)
def test_each_kind_of_change_needs_the_changelog(name: str, member: str):
    api = public_api.documented()
    without_member = api | {name: api[name] - {member}}
    without_name = {other: members for other, members in api.items() if other != name}
    released_before = f"\n## Unreleased\n\n## 1.0.0\n`{name}` has `{member}`."

    assert unmentioned(api, without_member, released_before) == [member]
    assert unmentioned(without_name, api, released_before) == [name]
    assert unmentioned(api, without_member, f"\n## Unreleased\n`{name} {member}` is gone.") == []
