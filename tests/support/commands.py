"""A command line for each command, with the type of its JSON. They work in this order on a new cluster."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

from tests.support.cluster import Cluster, eventually
from tiflow.cli.access.config import ContextInfo
from tiflow.cli.admin.executor_status import ExecutorDetails
from tiflow.cli.common.several import Deleted
from tiflow.cli.job.records import (
    JobDescription,
    JobIdentity,
    LogRecord,
    ResultRecord,
    SentSignal,
    StepValueRecord,
    ValueRecord,
)
from tiflow.client.jobs.files import TaskFile
from tiflow.errors import TiflowError
from tiflow.security.tokens import TokenInfo
from tiflow.views import attempts, overview, records
from tiflow.views.apps import AppInfo, Deployment
from tiflow.views.bulk import BulkResult
from tiflow.views.events import ClusterEvent

FILES = {
    "job.toml": 'argv = ["sh", "-c", "echo hello | tee out"]\ncount = 2\nresult = "stdout"\noutputs = ["out"]',
    "bad.toml": 'argv = ["sh", "-c", "echo no >&2; exit 3"]\nretries = 0',
    "stuck.toml": 'argv = ["true"]\nselectors = ["nowhere"]',
    "long.toml": 'function = "time:sleep"\nitems = [600]',
    "app/pyproject.toml": '[tool.tiflow]\napp = "shop"\nmodules = ["asking"]',
    "app/asking.py": "import tiflow\n@tiflow.workflow\n"
    "def ask(name): tiflow.publish('asks', name); return tiflow.signal(name).result()",
}


class Line(NamedTuple):
    text: str  #: the arguments; {token} is the id of the token of ada
    json: Any  #: the type of its output with --json
    is_stream: bool = False  #: whether it prints a line of JSON for each record
    code: int = 0
    stdin: str | None = None


class _Task(records.TaskInfo, frozen=True):
    whole_item: Any = None


@dataclass(frozen=True)
class _File(TaskFile):
    item: Any


def _keys(**types: Any) -> Any:
    return TypedDict("Keys", types)  # type: ignore[operator]


_Job, _Schedule, _Executor = records.JobInfo, records.ScheduleInfo, records.ExecutorInfo
_NewToken = _keys(id=str, token=str)
LINES = (
    Line("job run job.toml --id good", _Job),
    Line("job run --id inline -- echo -n hello", _Job),
    Line("job run bad.toml --id bad", _Job, code=1),
    Line("job run job.toml --dry-run --set retries=1", _Job),
    Line("job run -d stuck.toml --id stuck", JobIdentity),
    Line("job run -d long.toml --id long", JobIdentity),
    Line("job run -d --from good --id copy", JobIdentity),
    Line("job wait good copy", list[_Job]),
    Line("job list --state succeeded,failed --sort took", list[_Job]),
    Line("job get bad", attempts.JobDetails),
    Line("job get good --spec", JobDescription),
    Line("job tasks bad --state failed", list[_Task]),
    Line("job history bad --task 0", attempts.JobHistory),
    Line("job history good --chart", attempts.JobHistory),
    Line("job get stuck", attempts.JobDetails),
    Line("job history good", attempts.JobHistory),
    Line("job results good", ResultRecord, is_stream=True),
    Line("job logs good --all", LogRecord, is_stream=True),
    Line("job files good", list[_File]),
    Line("job pause stuck", _Job),
    Line("job resume stuck", _Job),
    Line("job retry bad --wait", _Job, code=1),
    Line("job logs nap --stack", attempts.TaskStack),
    Line("deploy app", Deployment),
    Line("app list", list[AppInfo]),
    Line("app get shop", AppInfo),
    Line("job run -d shop/ask answer --id asked", JobIdentity),
    Line("job upgrade asked", _Job),
    Line("job signal asked answer 42 --key first", SentSignal),
    Line("job values asked asks --follow", ValueRecord, is_stream=True),
    Line("job results asked --step 2", StepValueRecord),
    Line("job get asked long", list[attempts.JobDetails]),
    Line("status", overview.ClusterOverview),
    Line("acknowledge bad", list[overview.Problem]),
    Line("events --tail 20", list[ClusterEvent]),
    Line("ui --no-browser", overview.Dashboard),
    Line("job cancel --all --search stuck --dry-run", list[_Job]),
    Line("job pause --all --search stuck --yes", BulkResult),
    Line("job cancel stuck long", list[_Job]),
    Line("job delete copy", records.DeletedJob),
    Line("deploy job.toml --id nightly --cron @daily", _Schedule),
    Line("app pause shop", AppInfo),
    Line("app resume shop", AppInfo),
    Line("app rollback shop {version}", Deployment),
    Line("app delete shop --force", Deleted),
    Line("job run -d --schedule nightly", JobIdentity),
    Line("backfill nightly --from 2025-01-01 --to 2025-01-02 --dry-run", _Schedule),
    Line("schedule list", list[_Schedule]),
    Line("schedule get nightly", _Schedule),
    Line("schedule pause nightly", _Schedule),
    Line("schedule resume nightly", _Schedule),
    Line("schedule delete nightly", Deleted),
    Line("project set research --slots 4", records.ProjectInfo),
    Line("project list", list[records.ProjectInfo]),
    Line("project list research default", list[records.ProjectInfo]),
    Line("limit set mail --rate 10/s --project research", records.LimitInfo),
    Line("limit list", list[records.LimitInfo]),
    Line("secret put research/db", records.SecretInfo, stdin="word"),
    Line("secret list", list[records.SecretInfo]),
    Line("alert add json://127.0.0.1:9/hook --project research", overview.DestinationInfo),
    Line("alert list", list[overview.DestinationInfo]),
    Line("alert test --dry-run", list[overview.DestinationInfo]),
    Line("alert test json-research", list[overview.DestinationInfo], code=1),
    Line("alert remove json-research", Deleted),
    Line("secret rotate-key", _keys(key=str)),
    Line("secret delete research/db", Deleted),
    Line("project delete research", Deleted),
    Line("executor list", list[_Executor]),
    Line("executor get e1", ExecutorDetails),
    Line("executor get e1 --log", list[str]),
    Line("executor drain e1", _Executor),
    Line("executor drain --undo e1", _Executor),
    Line("token create e9 --role executor", _NewToken),
    Line("token create --offline", _NewToken),
    Line("token create ada --role viewer", _NewToken),
    Line("token list", list[TokenInfo]),
    Line("token revoke {token}", TokenInfo),
    Line("token revoke --certificates ada", _keys(name=str, revocation=int)),
    Line("doctor", overview.Diagnosis),
    Line("raft status", overview.RaftHealth),
    Line("cluster finalize-upgrade", _keys(format=int)),
    Line("cluster close-joining", _keys(joining=str)),
    Line("cluster resume --yes", overview.RebuildReport),
    Line("cluster hold 20s", records.HoldInfo),
    Line("raft transfer", _keys(leader=str)),
    Line("config set-context other --master-addrs 127.0.0.1:1", ContextInfo),
    Line("config set-context other --use", ContextInfo),
    Line("config list", list[ContextInfo]),
    Line("config set-context other --no-use", ContextInfo),
    Line("config delete-context other", Deleted),
)
#: servers, and commands that work on the data of masters or on keys; their own tests run them
OTHERS = {
    "dev", "master", "executor", "cert ca", "cert issue", "cert rotate",
    "cluster backup", "cluster restore",
}  # fmt: skip


def prepared(cluster: Cluster) -> Iterator[tuple[Line, list[str]]]:
    """Yield each line with its arguments when the cluster is ready for it. The caller must run it."""
    client = cluster.client()
    for name, text in FILES.items():
        (cluster.directory / name).parent.mkdir(exist_ok=True)
        (cluster.directory / name).write_text(text)
    for line in LINES:
        text = line.text
        if "{version}" in text:
            text = text.format(version=client.apps.get("shop").version)
        if "{token}" in text:
            text = text.format(token=next(one.id for one in client.tokens.list() if one.name == "ada"))
        if text.startswith("job logs nap"):
            nap = client.start({"function": "time:sleep", "items": [600]}, id="nap")
            eventually(nap.stack, retry=(TiflowError,))
        yield line, text.split()
        if text.startswith("job logs nap"):
            nap.cancel()
            nap.wait()
