"""A command line for each command, with the type of its JSON. They work in this order on a new cluster."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

from tests.support.cluster import Cluster, eventually
from tiflow.cli.access.config import ContextInfo
from tiflow.cli.common.several import Deleted
from tiflow.cli.job.records import JobDescription, LogRecord, SentSignal, SubmittedJob
from tiflow.cli.schedules.schedule import StartedRun
from tiflow.client.files import TaskFile
from tiflow.client.results import Result
from tiflow.errors import TiflowError
from tiflow.security.audit import AuditCheck, AuditLine
from tiflow.security.principal import Principal
from tiflow.security.tokens import TokenInfo
from tiflow.views import attempts, diagnosis, overview, records, steps
from tiflow.views.events import ClusterEvent

FILES = {
    "job.toml": 'argv = ["sh", "-c", "echo hello | tee out"]\ncount = 2\nresult = "stdout"\noutputs = ["out"]',
    "bad.toml": 'argv = ["sh", "-c", "echo no >&2; exit 3"]\nretries = 0',
    "stuck.toml": 'argv = ["true"]\nselectors = ["nowhere"]',
    "long.toml": 'type = "fake"\n[config]\nworker-count = 1',
    "asking.py": "import tiflow\n@tiflow.workflow\ndef ask(name): return tiflow.signal(name).result()",
}


class Line(NamedTuple):
    text: str  #: the arguments; {token} is the id of the token of ada
    json: Any  #: the type of its output with --json
    is_stream: bool = False  #: whether it prints a line of JSON for each record
    code: int = 0
    stdin: str | None = None


def _keys(**types: Any) -> Any:
    return TypedDict("Keys", types)  # type: ignore[operator]


_Job, _Schedule, _Executor = records.JobInfo, records.ScheduleInfo, records.ExecutorInfo
_NewToken = _keys(id=str, token=str)
LINES = (
    Line("version", _keys(tiflow=str, python=str)),
    Line("whoami", Principal),
    Line("job run job.toml --id good", _Job),
    Line("job run bad.toml --id bad", _Job, code=1),
    Line("job run job.toml --dry-run --set retries=1", _Job),
    Line("job submit stuck.toml --id stuck", SubmittedJob),
    Line("job submit long.toml --id long", SubmittedJob),
    Line("job clone good --id copy", SubmittedJob),
    Line("job wait good copy", list[_Job]),
    Line("job list --state finished,failed --sort took", list[_Job]),
    Line("job get bad", _Job),
    Line("job get good --spec", JobDescription),
    Line("job tasks bad --state failed", list[records.TaskInfo]),
    Line("job attempts bad --task 0", attempts.TaskAttempts),
    Line("job errors bad", attempts.JobErrors),
    Line("job timeline good", attempts.Timeline),
    Line("job explain stuck", list[records.Explanation]),
    Line("job events good", list[records.JobEvent]),
    Line("job story good", records.JobStory),
    Line("job results good", Result, is_stream=True),
    Line("job logs good --all", LogRecord, is_stream=True),
    Line("job files good", list[TaskFile]),
    Line("job pause stuck", _Job),
    Line("job resume stuck", _Job),
    Line("job retry bad --wait", _Job, code=1),
    Line("job ask long workers", records.MemberReply),
    Line("job checkpoints long", list[records.CheckpointInfo]),
    Line("job update long long.toml", records.JobChange),
    Line("job restart long", _Job),
    Line("deploy asking.py", list[records.Deployment]),
    Line("job start ask answer --id asked", SubmittedJob),
    Line("job signal asked answer 42", SentSignal),
    Line("job steps asked", steps.JobSteps),
    Line("status", overview.ClusterOverview),
    Line("events --tail 20", list[ClusterEvent]),
    Line("ui --no-browser", overview.Dashboard),
    Line("job cancel --all --search stuck --dry-run", list[_Job]),
    Line("job cancel stuck long", list[_Job]),
    Line("job delete copy", records.DeletedJob),
    Line("schedule create nightly --cron @daily --file job.toml", _Schedule),
    Line("schedule update nightly --overlap allow", _Schedule),
    Line("schedule trigger nightly", StartedRun),
    Line("schedule list", list[_Schedule]),
    Line("schedule get nightly", _Schedule),
    Line("schedule next nightly", list[int]),
    Line("schedule runs nightly", list[records.RunInfo]),
    Line("schedule pause nightly", _Schedule),
    Line("schedule resume nightly", _Schedule),
    Line("schedule delete nightly", Deleted),
    Line("project set research --slots 4", records.ProjectInfo),
    Line("project list", list[records.ProjectInfo]),
    Line("project get research default", list[records.ProjectInfo]),
    Line("secret put research/db", records.SecretInfo, stdin="word"),
    Line("secret list", list[records.SecretInfo]),
    Line("secret rotate-key", _keys(key=str)),
    Line("secret delete research/db", Deleted),
    Line("project delete research", Deleted),
    Line("executor list", list[_Executor]),
    Line("executor get e1", _Executor),
    Line("executor tasks e1", list[attempts.PlacedTask]),
    Line("executor log e1", list[str]),
    Line("executor drain e1", _Executor),
    Line("executor undrain e1", _Executor),
    Line("executor token --name e9", _NewToken),
    Line("token generate", _keys(token=str)),
    Line("token create ada --role viewer", _NewToken),
    Line("token list", list[TokenInfo]),
    Line("token revoke {token}", TokenInfo),
    Line("cert revoke ada", _keys(name=str, revocation=int)),
    Line("audit", AuditLine, is_stream=True),
    Line("audit verify", list[AuditCheck]),
    Line("doctor", diagnosis.Diagnosis),
    Line("raft status", overview.RaftHealth),
    Line("raft snapshot", dict[str, int]),
    Line("cluster status", overview.ClusterHealth),
    Line("cluster finalize-upgrade", _keys(format=int)),
    Line("cluster close-joining", _keys(joining=str)),
    Line("cluster hold 20s", records.HoldInfo),
    Line("raft transfer", _keys(leader=str)),
    Line("config set-context other --master-addrs 127.0.0.1:1", ContextInfo),
    Line("config use-context other", ContextInfo),
    Line("config list", list[ContextInfo]),
    Line("config view other", ContextInfo),
    Line("--context other config current-context", ContextInfo),
    Line("config use-context --none", None),
    Line("config delete-context other", Deleted),
)
#: servers, and commands that work on the data of masters, on a database or on keys; their own tests run them
OTHERS = {
    "dev", "master", "executor", "completion", "cert ca", "cert issue", "cert rotate",
    "cluster backup", "cluster restore",
    "raft backup", "raft restore", "raft log", "metadata migrate", "metadata status",
    "replicate precheck", "replicate status", "replicate check", "replicate skip",
}  # fmt: skip


def new_cluster(directory: Path, *, tls: bool) -> Cluster:
    signing = {"security": {"ca-key-path": f"{directory}/certificates/ca-key.pem"}} if tls else {}
    return Cluster(executors=1, slots=4, tls=tls, data_dir=directory, master_config=signing)


def prepared(cluster: Cluster) -> Iterator[tuple[Line, list[str]]]:
    """Yield each line with its arguments when the cluster is ready for it. The caller must run it."""
    client = cluster.client()
    for name, text in FILES.items():
        (cluster.directory / name).write_text(text)
    for line in LINES:
        text = line.text
        if "{token}" in text:
            text = text.format(token=next(one.id for one in client.tokens.list() if one.name == "ada"))
        if text.startswith("job ask"):
            eventually(lambda: client.job("long").ask("workers").status == 200, retry=(TiflowError,))
        yield line, text.split()
