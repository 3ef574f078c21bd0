"""Runs test_tasks.py and test_canvas.py of Celery's integration tests, unchanged. Other arguments go to pytest."""

import argparse
import os
import shutil
import sys
import tempfile
from contextlib import chdir, nullcontext
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest

from tests.system.celery_apps.redis_server import redis_server
from tests.system.celery_suite.expected import Expectations
from tests.system.celery_suite.workers import WORKERS

#: The suite mostly sleeps, so its halves run side by side. Tests share keys in Redis, so each class stays together.
HALVES = {
    "chords": ["t/integration/test_canvas.py::test_chord"],
    "others": [
        "t/integration/test_tasks.py",
        "t/integration/test_canvas.py",
        "--deselect=test_canvas.py::test_chord::",
    ],
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path, help="the unpacked source distribution of the installed Celery")
    parser.add_argument("worker", choices=WORKERS, help="what runs the tasks")
    parser.add_argument("half", choices=HALVES, help="which tests to run")
    options, arguments = parser.parse_known_args()

    with tempfile.TemporaryDirectory(prefix="tiflow-celery-suite-") as scratch, redis_server() as url:
        # Only the tests are copied, so that they import the installed Celery.
        directory = Path(scratch, "app")
        shutil.copytree(options.source / "t", directory / "t", ignore=shutil.ignore_patterns("unit", "smoke"))
        shutil.copy(Path(__file__).with_name("suite_app.py"), directory)
        os.environ.update(TEST_BACKEND=url, REDIS_HOST="127.0.0.1", REDIS_PORT=str(urlsplit(url).port))
        os.environ.update(XDG_CONFIG_HOME=f"{scratch}/config", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
        arguments += ["-c", str(options.source.resolve() / "pyproject.toml"), "--rootdir=t/integration"]
        arguments += ["-p", "celery.contrib.pytest", "-p", "pytest_timeout", "--timeout=300", "--disable-warnings"]
        arguments += ["-o", "xfail_strict=false"]  # without the finalizer of results, a known failure of 5.5 passes
        arguments += HALVES[options.half]
        with (
            WORKERS[options.worker](directory) as clean_up,
            patch("celery.contrib.testing.worker.start_worker", return_value=nullcontext()),
            patch("celery.contrib.testing.manager.Manager.wait_until_idle", staticmethod(clean_up)),
            chdir(directory),
        ):
            exit_code = pytest.main(arguments, [Expectations(on_tiflow=options.worker == "tiflow")])
    if exit_code == pytest.ExitCode.NO_TESTS_COLLECTED and "-k" in arguments:
        return 0  # The selected tests may all be in the other half.
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
