"""Describes the trials with which an executor finds out whether it can load a deployed version.

`tiflow.exec.run.version_trials` is the other end. The executor reports the failures in its heartbeats, so a new
leader learns them again, and the log has no trace of them.
"""

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.master.auth.secret_store import SecretStore
from tiflow.master.leader.term import Term
from tiflow.master.sessions.session import Session
from tiflow.master.work import payloads, releases
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.executors import GetTrial
from tiflow.sched.plan.fit import unsuitable
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Release
from tiflow.spec.deployed.apps import MIDDLEWARE_VARIABLE, TRY_VERSION
from tiflow.spec.model import Python


class Trials:
    def __init__(self, term: Term, secrets: SecretStore) -> None:
        self._term = term
        self._secrets = secrets

    def describe(self, session: Session, request: GetTrial, call: Call | None) -> bytes | None:
        """Answer `GetTrial`. `call` has the lease that the request names. Raises Rejected for an unusable secret."""
        state = self._term.state
        release = state.releases.get((request.app, request.version))
        if release is None:
            return None
        has_call = call is not None and releases.key_of_call(state, call) == (release.app, release.version)
        if not (has_call or self._may_get_calls(session, release)):
            return None

        version = payloads.code_of(release)
        code = version.code
        assert isinstance(code.work, Python)
        modules = releases.modules_of(state, release)
        if request.module in modules:
            modules = [request.module]
        imports = " ".join([*code.env.get(MIDDLEWARE_VARIABLE, "").split(), *modules])
        work = replace(code.work, function=TRY_VERSION, program=version.program)
        task = replace(code, work=work, env=code.env | {MIDDLEWARE_VARIABLE: imports})
        assignment = pb.Assignment(job_id=release.app, job_key=release.version, stop=1, attempt=1)
        assignment.project, assignment.spec = release.project, msgpack.encode(task)
        assignment.secrets.update(self._secrets.reveal(release.project, release.app, task.secrets, session.caller))
        return assignment.SerializeToString()

    def _may_get_calls(self, session: Session, release: Release) -> bool:
        """Otherwise an executor must get neither the code nor the secrets of a version."""
        state = self._term.state
        if session.name in state.drains or release.app in state.index.paused_apps:
            return False
        executor = state.executors[session.executor_uid]
        templates = (state.templates[function, release.version] for function in release.functions)
        is_suitable = any(unsuitable(executor, release.project, one.options) is None for one in templates)
        return is_suitable and releases.is_needed(state, release)
