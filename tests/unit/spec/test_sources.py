"""Items that are read from file names and from the lines of a file."""

import pytest

from tiflow.errors import InvalidArgument
from tiflow.spec.model import After, Command, GroupSpec, JobSpec
from tiflow.spec.sources import with_items
from tiflow.spec.validate import check_job


@pytest.mark.parametrize("accept", [with_items, check_job], ids=["job", "schedule"])
@pytest.mark.parametrize("source", ["items_glob", "items_file"])
def test_items_are_not_read_before_the_groups_that_may_write_them(accept, source: str):
    work = Command(("true",))
    second = GroupSpec("second", work, 0, after=(After("first"),), **{source: "/dev/null"})
    with pytest.raises(InvalidArgument, match=r'cannot be used with after.*"tiflow", "job", "run"'):
        accept(JobSpec("j", (GroupSpec("first", work), second)))
