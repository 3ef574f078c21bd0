"""Describes the fork servers that an executor should start after a deploy or a rollback, before any call needs them.

A warm-up is only a hint. It has no lease and no row, so an executor that misses it imports the app at the first call.
"""

from collections.abc import Iterable, Iterator

from msgspec import msgpack

from tiflow.errors import Rejected
from tiflow.master.auth.secret_store import SecretStore
from tiflow.master.sessions.session import Session
from tiflow.master.work import payloads
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.admin.secrets import is_usable
from tiflow.sched.plan.fit import unsuitable
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.state import State
from tiflow.spec.model import Python, TaskSpec

WARM_UPS_MAX = 4  #: per executor and deploy, because these imports run beside the tasks in all slots


def warm_ups(
    state: State, secrets: SecretStore, session: Session, functions: Iterable[str]
) -> Iterator[pb.Assignment]:
    """Yield an assignment without tasks for each combination of settings among the current versions of functions."""
    combinations: list[object] = []
    for function in functions:
        template = state.index.current.get(function)
        if template is None or not _may_run(state, secrets, session, template):
            continue
        task = payloads.task_spec_of_template(state, template)
        settings = task.packages, task.setup, task.env, task.secrets, task.threads, task.ulimits
        combination = template.app, template.version, settings
        if combination in combinations or not _is_forked(task):
            continue
        try:
            values = secrets.reveal(template.project, function, task.secrets, session.caller)
        except Rejected:  # the first call reports it
            continue
        yield pb.Assignment(job_id=function, project=template.project, spec=msgpack.encode(task), secrets=values)
        combinations.append(combination)
        if len(combinations) == WARM_UPS_MAX:
            return


def _may_run(state: State, secrets: SecretStore, session: Session, template: Template) -> bool:
    """Whether the executor could be given a call now. Otherwise it must get neither the code nor the secrets."""
    executor = state.executors.get(session.executor_uid)
    if executor is None or not executor.is_alive or executor.name in state.drains:
        return False
    app = state.apps.get(template.app)
    if app is None or app.is_paused or unsuitable(executor, template.project, template.options) is not None:
        return False
    return all(is_usable(state, secrets.key_ids, name) for name in template.options.secrets)


def _is_forked(task: TaskSpec) -> bool:
    if task.image or task.gang or task.resources.get("gpu") or not task.keep_warm_ms:
        return False
    return isinstance(task.work, Python) and task.work.fork != "never"
