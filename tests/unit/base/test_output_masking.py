from hypothesis import given
from hypothesis import strategies as st

from tiflow.base.output_masking import Mask
from tiflow.spec.failures import describe

NAMES = {"A": "p/x", "B": "p/y"}


@given(st.lists(st.text("ab\n", max_size=9), min_size=2, max_size=2), st.lists(st.text("ab\n", max_size=7)))
def test_the_result_does_not_depend_on_how_the_output_is_split(secrets: list[str], parts: list[str]):
    values = dict(zip(NAMES, secrets, strict=True))
    mask = Mask(NAMES, values)

    masked = (b"".join(mask.feed(part.encode()) for part in parts) + mask.flush()).decode()

    assert masked == Mask(NAMES, values).text("".join(parts))
    assert not [line for value in secrets for line in value.split() if len(line) >= 4 and line in masked]


def test_whole_lines_are_not_delayed():
    assert Mask(NAMES, {"A": "hunter2"}).feed(b"a hunter2 b\nhun") == b"a [secret p/x] b\n"


def test_a_url_is_masked_in_an_error_whose_query_was_already_redacted():
    url = "https://chat.example/token-in-path?version=1"

    assert Mask(NAMES, {"A": url}).text(describe(OSError(f"{url} is down"))) == "OSError: [secret p/x] is down"
