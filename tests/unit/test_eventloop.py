"""The event loop and gRPC options of masters and executors. gRPC reads them once, so each test has a process."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def run(program: str) -> str:
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    return done.stdout + done.stderr


def test_grpc_is_not_imported_before_it_is_prepared():
    modules = "tiflow.cli.main, tiflow.cli.servers.master, tiflow.exec.main, tiflow.config, tiflow.daemon.eventloop"
    assert run(f"import sys, {modules}; print('grpc' in sys.modules)") == "False\n"


@pytest.mark.tier(2)
def test_a_long_running_process_does_not_load_rich_but_others_can():
    program = "import sys, tiflow.daemon.log, tiflow.master.main; print('rich' in sys.modules); import rich.console"
    assert run(program) == "False\n"


def test_grpc_supports_the_chosen_experiments():
    """gRPC prints an error for an experiment that no longer exists. Its name must then be removed."""
    use = "import grpc; grpc.insecure_channel('[::1]:1').close()"
    assert not run(f"from tiflow.daemon.eventloop import prepare_grpc; prepare_grpc(); {use}")
    assert "Unknown experiment" in run(f"import os; os.environ['GRPC_EXPERIMENTS'] = 'no_such'; {use}")
