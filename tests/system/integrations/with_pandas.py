"""The digests by which a replay compares the tables of pandas."""

import pandas as pd

from tiflow.python.pickling.digests import Digest


def test_a_table_is_compared_with_its_exact_integers_and_the_order_of_its_categories():
    ids = [pd.array([2**60 + x, None]) for x in (0, 1)]
    labels = [pd.Categorical(["a"], list(order)) for order in ("ab", "ba")]

    assert len({Digest.reliable(pd.DataFrame({"x": column})).number for column in (*ids, *labels)}) == 4


def test_a_table_is_compared_with_its_names_and_attributes():
    table, noted = pd.DataFrame({"x": [1]}), pd.DataFrame({"x": [1]})
    noted.attrs["id"] = 1
    tables = [table, noted, table.rename_axis(index="day"), table.rename_axis(columns="day")]

    assert len({Digest.reliable(one).number for one in (*tables, table.copy())}) == 4
