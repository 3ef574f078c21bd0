"""The pickles and digests that other Pythons have recorded with `tests.support.python_records`. Never change them."""

from pathlib import Path

import pytest

from tests.support import python_records

FILES = sorted(Path(__file__).with_name("pythons").iterdir())


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_values_and_digests_stay_valid_and_foreign_code_is_refused(file: Path):
    python_records.check(file)
