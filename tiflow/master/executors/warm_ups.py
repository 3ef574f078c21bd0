"""Tells executors which fork servers to keep, so that no call of an app waits for its import.

An executor names the apps that it runs in its heartbeats (`tiflow.exec.run.ready_apps`). The leader answers with the
current version of each app, and answers again after a deploy, a rollback, a pause or a drain.

A warm-up is only a hint. It has no lease and no row, so an executor that misses it imports the app at the first call.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

import structlog
from msgspec import msgpack

from tiflow.daemon.pacing import in_slices
from tiflow.errors import Rejected
from tiflow.master.auth.secret_store import SecretStore
from tiflow.master.executors.session import Session
from tiflow.master.executors.templates import EncodedTaskSpec
from tiflow.master.executors.term import Term
from tiflow.master.translation import payloads
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.admin.secrets import is_usable
from tiflow.sched.actions.lookup import project_uid
from tiflow.sched.machine import Applied
from tiflow.sched.plan import shared_users
from tiflow.sched.plan.fit import unsuitable
from tiflow.sched.state.cluster import App, Template
from tiflow.sched.state.state import State
from tiflow.spec.deployed.apps import READY_APPS_MAX, READY_FUNCTIONS_MAX, sharing_app
from tiflow.spec.model import TaskSpec
from tiflow.spec.names import project_in

WARM_UPS_MAX = 4  #: per executor and app, because each fork server holds a copy of the app in memory
SAMPLED_MAX = 50  #: the functions among which the most common settings of an app are found
_NAME_CHARS_MAX = 256

log = structlog.get_logger()


class WarmUps:
    """Tells executors during one term which fork servers to keep, so that no call waits for its app's import."""

    def __init__(self, term: Term, secrets: SecretStore) -> None:
        self._term = term
        self._secrets = secrets
        self._due: dict[tuple[Session, str], None] = {}  #: the apps that each session must hear about, in order
        self._sending: asyncio.Task[None] | None = None

    def take(self, session: Session, apps: Iterable[pb.AppInUse]) -> None:
        """Record the apps that a heartbeat reports as in use, and tell the executor which fork servers to keep."""
        for one in islice(apps, READY_APPS_MAX):
            name = one.app[:_NAME_CHARS_MAX]
            session.apps.pop(name, None)
            session.apps[name] = [function[:_NAME_CHARS_MAX] for function in one.functions[-READY_FUNCTIONS_MAX:]]
            if len(session.apps) > READY_APPS_MAX:
                del session.apps[next(iter(session.apps))]
            self._answer(session, name)

    def follow(self, applied: Applied) -> None:
        """Send new `WarmUp` messages for the apps, the executors and the projects that a log entry has changed."""
        if "apps" not in applied.changes and "drains" not in applied.changes and "projects" not in applied.changes:
            return
        apps = {name for name, _, _ in applied.changes.get("apps", ())}
        drained = {name for name, _, _ in applied.changes.get("drains", ())}
        projects = {name for name, _, _ in applied.changes.get("projects", ())}  # their users may have changed
        for session in self._term.sessions.values():
            for app in session.apps:
                if app in apps or session.name in drained or project_in(app) in projects:
                    self._answer(session, app)

    def _answer(self, session: Session, app: str) -> None:
        self._due[session, app] = None
        if self._sending is None or self._sending.done():
            self._sending = self._term.spawn(self._send_due())

    async def _send_due(self) -> None:
        while self._due:
            async for session, name in in_slices(list(self._due)):
                del self._due[session, name]
                if name not in session.apps or session.closed:
                    continue
                try:
                    session.send(pb.LeaderMessage(warm_up=self._message(session, name)))
                except Exception:  # the same app would otherwise stop each new leader in turn
                    log.exception("warm_up_failed", throttle="warm_up", app=name)

    def _message(self, session: Session, name: str) -> pb.WarmUp:
        message = pb.WarmUp(term=self._term.number, app=name)
        app = self._term.machine.state.apps.get(name)
        if app is not None:
            message.version = app.versions[0]
            message.assignments.extend(islice(self._assignments(session, app), WARM_UPS_MAX))
        return message

    def _assignments(self, session: Session, app: App) -> Iterator[pb.Assignment]:
        """Yield an assignment without tasks for each fork server that an executor should keep ready for an app. These
        cover the functions that it has used or, if there are none, the app's most common settings."""
        release = self._term.machine.state.releases[app.name, app.versions[0]]
        used = [function for function in reversed(session.apps[app.name]) if function in release.functions]
        chosen = self._by_settings(session, used) or self._by_settings(session, release.functions[:SAMPLED_MAX])[:1]
        for template, task in chosen:
            try:
                values = self._secrets.reveal(template.project, template.name, task.secrets, session.caller)
            except Rejected:  # the first call reports it
                continue
            spec = EncodedTaskSpec.of(task).data
            uid = project_uid(self._term.machine.state, template.project)
            yield pb.Assignment(
                job_id=template.name, project=template.project, project_uid=uid, spec=spec, secrets=values
            )

    def _by_settings(self, session: Session, functions: Sequence[str]) -> list[tuple[Template, TaskSpec]]:
        """Return one function for each fork server that the functions need, the most common settings first."""
        state = self._term.machine.state
        examples: dict[bytes, tuple[Template, TaskSpec]] = {}
        counts = Counter[bytes]()
        for function in functions:
            template = state.index.current.get(function)
            if template is None or not _may_run(state, self._secrets, session, template):
                continue
            task = payloads.task_spec_of_template(state, template)
            if _is_forked(task):
                settings = task.packages, task.setup, task.env, task.secrets, task.threads, task.ulimits
                key = msgpack.encode(settings, order="deterministic")
                examples.setdefault(key, (template, task))
                counts[key] += 1
        return [examples[key] for key, _ in counts.most_common()]


def _may_run(state: State, secrets: SecretStore, session: Session, template: Template) -> bool:
    """Whether the executor could be given a call now. Otherwise it must get neither the code nor the secrets."""
    executor = state.executors.get(session.executor_uid)
    if executor is None or not executor.is_alive or executor.name in state.drains:
        return False
    app = state.apps.get(template.app)
    if app is None or app.is_paused or unsuitable(executor, template.project, template.options) is not None:
        return False
    if shared_users.obstacle(executor, session.exposure, template.project, template.author) is not None:
        return False
    return all(is_usable(state, secrets.key_ids, name) for name in template.options.secrets)


def _is_forked(task: TaskSpec) -> bool:
    if task.image or task.gang or task.resources.get("gpu") or not task.keep_warm_ms:
        return False
    return bool(sharing_app(task))
