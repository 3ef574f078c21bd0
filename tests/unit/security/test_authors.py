import pytest

from tiflow.security.principal import lesser_author, may_do_more


@pytest.mark.parametrize(
    ("reader", "author", "expected"),
    [
        ("admin", "admin", False),
        ("admin", "", False),
        ("", "submitter:a", False),
        ("admin", "operator", True),
        ("submitter", "submitter:a", True),
        ("submitter:a", "submitter", False),
        ("submitter:a,b", "submitter:a", True),
        ("submitter:a", "submitter:a,b", False),
        ("operator:a", "submitter", True),
        ("viewer", "submitter:a", True),
        ("caller:a", "submitter:a", False),
    ],
)
def test_a_reader_may_do_more_with_a_higher_role_or_another_project(reader: str, author: str, expected: bool):
    assert may_do_more(reader, author) is expected


def test_two_authors_have_only_their_common_rights():
    assert lesser_author("operator:a,b", "submitter") == "submitter:a,b"
    assert may_do_more("submitter:a", lesser_author("submitter:a", "submitter:b"))
