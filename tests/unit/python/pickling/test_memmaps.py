"""Writes to the copy of a memory-mapped array would be lost, so they fail."""

import pickle

import numpy as np
import pytest

from tiflow.python.pickling import pickler


@pytest.fixture
def mapped(tmp_path):
    array = np.memmap(tmp_path / "array", dtype="f8", shape=4, mode="w+")
    array[:] = range(4)
    return array


@pytest.mark.parametrize("view", [lambda a: a, lambda a: a[1::2], np.asarray, lambda a: np.asarray(a)[1:].T])
def test_the_copy_of_a_writable_memmap_is_read_only(mapped, view):
    original = view(mapped)
    copy, again = pickle.loads(pickler.dumps([original, original]))
    assert copy is again
    assert copy.tolist() == original.tolist()
    with pytest.raises(ValueError, match="read-only"):
        copy[0] = 7
    original[0] = 7


def test_arrays_that_never_write_to_a_file_stay_writable(mapped):
    for array in (mapped.copy(), mapped + 1, np.memmap(mapped.filename, mode="c"), np.zeros(2)):
        assert pickle.loads(pickler.dumps(array)).flags.writeable
