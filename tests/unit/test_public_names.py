"""The names that users may import. All others are private and may change in any release."""

import re
import subprocess
import sys
from pathlib import Path

import tiflow
import tiflow.framework
from tiflow.client import public

ROOT = Path(__file__).parents[2]
NAMES = """
    Alert AlreadyExists Attempt AuditCheck AuditLine BrokenPool CallOptions Client Cluster ClusterEvent ClusterInfo
    ClusterOverview CurrentStep Dashboard Deployment Diagnosis DurableOptions ErrorGroup ExecutorInfo Explanation
    FailedPrecondition Finding FollowUpInfo GroupProgress Handle HoldInfo Internal InvalidArgument Job JobChange
    JobErrors JobEvent JobHandle JobInfo JobList JobOptions JobSpec JobSteps JobStory Limits LogChunk MasterInfo
    MemberInfo MemberReply MoveInfo NotFound OutcomeUnknown PermissionDenied PlacedTask PlacementPolicy PoolExecutor
    PoolOptions Principal Problem ProjectInfo Rejected ResourceExhausted Result RetryPolicy RunInfo ScheduleInfo
    SecretInfo StepInfo Task TaskAttempts TaskFailed TaskFile TaskInfo TaskOptions TaskStep TaskStopped TiflowError
    Timeline TokenInfo Unauthenticated Unavailable Workers __version__ as_completed cluster current_step gather job
    load_job put sleep task wait wait_for_signal workers
"""
PUBLIC = {"tiflow", "tiflow.aio", "tiflow.framework", "tiflow.joblib", "tiflow.prefect", "tiflow.testing"}


def test_all_contains_exactly_the_public_names():
    assert tiflow.__all__ == NAMES.split(), "removing a name breaks programs of users"
    assert {"__version__", *(name for name in vars(public) if not name.startswith("_"))} == set(tiflow.__all__)
    assert [name for name in tiflow.__all__ if not hasattr(tiflow, name)] == []
    assert set(tiflow.framework.__all__) == {
        *("JobMaster", "Worker", "Member", "WorkerView", "Request", "Response", "Final"),
        *("CANCELED", "DRAINED", "PAUSED", "RESTARTED", "TIMEOUT", "MOVED", "UPDATED"),
        *("Partitioned", "Done", "ranges", "WorkerSpec"),
    }


def test_a_task_can_use_tiflow_without_loading_the_client():
    code = """
import sys, tiflow
tiflow.RetryPolicy(backoff_s=1.5), tiflow.PlacementPolicy(), tiflow.Limits(), tiflow.TaskStopped
tiflow.task(retries=1, timeout="1s")(abs)(1)
sys.exit("grpc" in sys.modules)
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_documentation_and_examples_import_nothing_private():
    files = [ROOT / "README.md", *(ROOT / "docs").glob("*.md"), *(ROOT / "examples").rglob("*.py")]
    imports = [
        (file.name, module)
        for file in files
        for module in re.findall(r"^\s*(?:from|import) (tiflow[\w.]*)", file.read_text(), re.MULTILINE)
    ]
    assert imports
    assert [(file, module) for file, module in imports if module not in PUBLIC] == []
