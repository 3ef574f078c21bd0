"""The remedy in the error of a call whose arguments cannot be loaded."""

import pickle
from unittest.mock import Mock

import pytest

from tiflow.errors import TaskFailed
from tiflow.exec.worker.loading import calls
from tiflow.python.pickling import input_jobs
from tiflow.spec.failures import CannotRun


def test_a_lost_result_of_an_input_job_is_not_blamed_on_packages():
    read = Mock(side_effect=TaskFailed("its result is lost", "squares"))
    arguments = pickle.dumps(input_jobs.Placeholder("squares", 7))

    with (
        input_jobs.resolving(read),
        pytest.raises(CannotRun, match=r"is lost .*; retry this call once the results of job squares can be read$"),
    ):
        calls._load("the arguments", pickle.loads, arguments)
