"""The arguments that lists show for the steps of one function."""

import pytest

from tiflow.python.previews import arguments_text
from tiflow.views.step_differences import differences
from tiflow.views.steps import StepInfo

FOLDER = "s3://acme-documents-production/customers/northwind-traders/inbox/2027/01/contract-4711"


def shown(*texts: str) -> list[str]:
    steps = [StepInfo(number, "call", "f", "waiting", "", 0, arguments=text) for number, text in enumerate(texts)]
    return list(differences(steps).values())


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("source='a, b.pdf', options=Options(dpi=300, model='large'), page=%d", "page=%d"),
        ("job=Page(source='a.pdf', number=%d)", "number=%d"),
        ("job=Page(number=%d, source='a.pdf')", "number=%d"),
        ("body={'source': 'a.pdf', 'page': %d}", "'page': %d"),
        ("path='s3://documents/inbox/page-%d.png'", "path='…page-%d.png'"),
        ("text=<step 7: source='a.pdf', page=%d>", "page=%d"),
        ("source='a.pdf', pages=[1, 2, %d]", "pages=[1, 2, %d]"),
    ],
)
def test_what_all_steps_share_is_left_out(text: str, expected: str):
    assert shown(text % 3, text % 4) == [expected % 3, expected % 4]


@pytest.mark.parametrize("texts", [["a=1, b=2"], ["a=1, b=2"] * 2, ["a=1, b=2", "a=3, b=4"], ["((", "'=, x="]])
def test_other_arguments_are_shown_whole(texts: list[str]):
    assert shown(*texts) == []


def test_previews_keep_the_end_of_a_path_and_the_last_argument():
    def ocr(path, a, b, c, d, page): ...

    texts = [arguments_text(ocr, (f"{FOLDER}/{page}.png", *["word " * 20] * 4, page), {}) for page in (3, 4)]

    assert shown(*texts) == ["path='…3.png', page=3", "path='…4.png', page=4"]
