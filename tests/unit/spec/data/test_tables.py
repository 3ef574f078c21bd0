"""A list or a table gives the same tasks however it was saved, or an error that names the cause."""

import csv
import io
import random

import pytest

from tiflow.errors import InvalidArgument
from tiflow.spec.data.sources import items_in

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16"]
LINE_ENDS = ["\n", "\r\n", "\r"]
CELLS = ["007", "2,50", "1.5", "Müller", "Doe, Jane", "a; b", 'a 3" disk', "two\nlines", "", "=A1", "-n", "x\ty"]


def rows(text: str) -> list[dict[str, str]]:
    return list(items_in(text.encode(), "orders.csv", has_rows=True))


def saved(dice: random.Random, header: list[str], body: list[list[str]]) -> bytes:
    """Write a table as a spreadsheet or a person would."""
    left, right = dice.choice([(0, 0), (0, 0), (1, 0), (0, 2)])
    spell = dice.choice([str, str.upper, str.title, lambda name: f" {name.replace('_', ' ')} "])
    table = [list(map(spell, header)), *body]
    if dice.random() < 0.4:
        table.insert(0, [dice.choice(["Orders", "Orders, March 2027", "Export; final"]), *[""] * (len(header) - 1)])
    for _ in range(dice.randrange(3)):
        table.insert(dice.randint(0, len(table)), dice.choice([[], [""] * len(header)]))
    text, separator, end = io.StringIO(), dice.choice(",;\t"), dice.choice(LINE_ENDS)
    quoting = dice.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    writer = csv.writer(text, delimiter=separator, lineterminator="\r\n", quoting=quoting)
    writer.writerows(row and [*[""] * left, *row, *[""] * right] for row in table)
    declared = f"sep={separator}{end}" * (dice.random() < 0.1)
    lines = text.getvalue().replace("\r\n", end)
    return (declared + dice.choice([lines, lines.removesuffix(end)])).encode(dice.choice(ENCODINGS))


def test_each_way_to_save_a_table_gives_the_same_rows_or_a_clear_error():
    dice, refused = random.Random(1), 0
    for _ in range(3_000):
        header = ["order_id", "first_name", "price", "höhe"][: dice.randint(2, 4)]
        body = [[f"A-{n}", *dice.choices(CELLS, k=len(header) - 1)] for n in range(dice.choice([1, 2, 5, 120]))]
        data = saved(dice, header, body)
        try:
            found = list(items_in(data, "orders.csv", has_rows=True))
        except InvalidArgument as error:
            refused += 1
            assert "orders.csv: its columns may be separated by" in str(error), data[:300]  # noqa: PT017
        else:
            assert found == [dict(zip(header, row, strict=True)) for row in body], data[:300]
    assert refused < 30


def test_each_way_to_save_a_list_gives_the_same_lines():
    dice, ids = random.Random(1), ["A-1", "Müller, Jan", "a;b", "007"]
    for _ in range(300):
        lines = [dice.choice(["", " ", "\t", "\ufeff"]) + id + dice.choice(["", " ", "\xa0"]) for id in ids]
        for _ in range(dice.randrange(4)):
            lines.insert(dice.randint(0, len(lines)), dice.choice(["", " ", ";;", ",", '""', '"";""', "\t"]))
        data = dice.choice(LINE_ENDS).join(lines).encode(dice.choice(ENCODINGS))

        assert items_in(data, "ids.txt", has_rows=False) == ids


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("id\n1\n\n2\n", [{"id": "1"}, {"id": "2"}]),
        ("id;;\n1;;\n", [{"id": "1"}]),
        ('name\n"Doe, Jane"\n', [{"name": "Doe, Jane"}]),
        ('id, name\n1, "Doe, Jane"\n', [{"id": "1", "name": "Doe, Jane"}]),
        ("sep=;\nname\nBob\n\nDoe, Jane\n", [{"name": "Bob"}, {"name": "Doe, Jane"}]),
        ("note\nPIN: ******\n", [{"note": "PIN: ******"}]),
        ("card\n123456******7890\n", [{"card": "123456******7890"}]),
        ('Orders\n\nid,name\n1,"Doe, Jane"\n', [{"id": "1", "name": "Doe, Jane"}]),
        ("Orders, March\n\nid;price\n1;2,50\n", [{"id": "1", "price": "2,50"}]),
        ("sep=;\nid;price, EUR\n1;2,50\n", [{"id": "1", "price,_eur": "2,50"}]),
        ("id,name\n", []),
    ],
)
def test_a_typed_table(text: str, expected: list[dict[str, str]]):
    assert rows(text) == expected


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("\n;;\n", "has no header"),
        ("1,2\n3,4\n", "does not look like a header"),
        ("name\nBob\nSmith, John\n", "row 2 may be a title, or belong to a table of one column"),
        ("name\nSmith, John\nDoe, Jane\n", "row 1 may be a title"),
        ("a,b\n1,2\n\ufeffa,b\n3,4\n", "row 3 repeats the header"),
        ('"a","b"\n1,2\n\ufeff"a","b"\n3,4\n', "row 3 repeats the header"),
        ("id\n1\nid\n2\n", "row 3 repeats the header"),
        ("Name\nBob\n\nMüller, Jan\nMeier, Eva\n", "row 2 may be a title.*sep=;"),
        ('Orders\n\nid, name\n1, "Doe, Jane"\n', "row 1 may be a title"),
        ("name\nAda\n\nMüller,Jan\nMeier,Eva\n", "row 2 may be a title"),
        ("name\na\tb\nc\td\n", "row 1 may be a title"),
        ("Email,\nann,\nbob,\ncy,called\ndi,\n", "row 4 may be the header, or a row of a single column"),
        ("Email,\nann,called\nbob,\ncy,\ndi,\n", "row 2 may be the header"),
        ("Email,,\nann,,called\nbob,,\ncy,,\ndi,,\n", "row 2 may be the header"),
        ("Email,\nann,\nbob,called\n", "row 3 may be the header"),
        ("id,url\r\n1,https://example.org/?page=******\r\n", "line 2 has a value that tiflow has masked"),
        ('id,call\n1,"{""token"":******}"\n', "line 2 has a value that tiflow has masked"),
        ("id,dsn text\n1,x --password ******\n", "line 2 has a value that tiflow has masked"),
        ("name\nAda\ufeffname\nBob\n", "line 2 has an invisible byte order mark"),
        ("sep=,\nname\nDoe, Jane\nRoe, Jan\n", "row 1 may be a title"),
        ("id,Token Count\n1,******\n", "row 2 has [*]+ as its token_count"),
        ("price\n2,50\n3,10\n", "does not look like a header"),
        (",name\n0,Anna\n1,Ben\n", "does not look like a header"),
        (",id,name\n0,7,Anna\n", "row 2 has a value in column 1, which has no name"),
        ("id;price, EUR\n1;2,50\n", "may be separated by commas or by semicolons"),
        ("id,name\n1,Anna\n2,Doe, Jane\n", "row 3 has a value in column 3"),
        ("id;price\n1;2,50\n2;3,10;x\n", "row 3 has a value in column 3"),
        ("id,name\n1,Anna\n2\n", "row 3 has only 1 of 2 cells"),
        ('id,name\n1,Anna\n2,"Ben\n3,Eva\n', "check its quotes"),
        ("Order ID,order_id\n1,2\n", "two columns have the name order_id"),
    ],
)
def test_an_unclear_table_is_refused(text: str, cause: str):
    with pytest.raises(InvalidArgument, match=f"^orders.csv: .*{cause}"):
        rows(text)
