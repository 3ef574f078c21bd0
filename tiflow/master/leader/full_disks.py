"""Keeps calls away from executors whose disks have no room for their data or their packages, and the check of a
deploy from executors that lack its environment."""

import time
from collections.abc import Callable

from tiflow.master.executors.term import Term
from tiflow.master.leader.waiting_tasks import Waits
from tiflow.master.translation import payloads
from tiflow.master.translation.locations import location_of
from tiflow.sched.actions.lookup import options_of, template_of
from tiflow.sched.plan import fit
from tiflow.sched.plan.demands import Conditions, Demand
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.queues import sched_class_of
from tiflow.spec.model import DEFAULT_PROJECT, ERROR_CHARS_MAX

AVOIDED_S = 30.0
#: how long a refusal is remembered; each other executor may need a long build before it also refuses
REMEMBERED_S = 7_200.0
CHECK_BUILDS_MAX = 3  #: if this many executors cannot build the environment of a new version, its packages are wrong


class Refusals:
    """Tells the planner which executors have full disks or have refused calls. `clock` is in monotonic seconds."""

    def __init__(
        self, term: Term, conditions: Conditions, waits: Waits, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._term = term
        self._conditions = conditions
        self._waits = waits
        self._clock = clock
        self._refused: dict[int, dict[str, float]] = {}  #: by job and executor, the time of the newest refusal
        self._avoided_until_s: dict[tuple[str, str], float] = {}  #: by function and executor

    def refuse(self, call: Call, reason: str) -> bool:
        """Record that the executor of a lease has no room for the call. Return whether it should give the call back.

        If no other executor is left that could take the call, the call fails there rather than wait forever. The
        tasks of a workflow stall instead, because their executor tries again until there is room.
        """
        state, lease, now_s = self._term.state, call.lease, self._clock()
        assert lease is not None
        location = location_of(state, call)
        job, index = location.job, location.index
        refused = self._refused.setdefault(job.uid, {})
        refused[lease.seat.executor] = now_s

        if len(refused) >= CHECK_BUILDS_MAX and self._conditions.checks_deploy(call):
            packages = payloads.task_spec_of(state, call).packages
            if packages is not None and not packages.prebuilt:
                return False
        template = template_of(state, call) or Template(call.request.function)
        demand = Demand(sched_class_of(call), call, template, options_of(state, call))
        for uid in state.index.executors.values():
            if uid not in refused and fit.mismatch(state, self._conditions, state.executors[uid], demand) is None:
                self._avoided_until_s[call.request.function, lease.seat.executor] = now_s + AVOIDED_S
                self.update()
                return True
        if job.kind is Kind.WORKFLOW:
            self._waits.record_stall(call, index, reason[:ERROR_CHARS_MAX])
        return False

    def update(self) -> None:
        """Forget old refusals, and take over what the heartbeats say about the disks. Call this every second."""
        state, conditions, now_s = self._term.state, self._conditions, self._clock()
        for uid, refused in list(self._refused.items()):
            if uid not in state.calls or now_s - max(refused.values()) > REMEMBERED_S:
                del self._refused[uid]

        refusing: dict[str, frozenset[str]] = {}
        for (function, executor), until_s in list(self._avoided_until_s.items()):
            if until_s <= now_s:
                del self._avoided_until_s[function, executor]
            else:
                refusing[function] = refusing.get(function, frozenset()) | {executor}

        full: dict[str, set[str]] = {}
        if any(name != DEFAULT_PROJECT for name in state.projects):  # the only project may fill the disks
            for executor, session in self._term.sessions.items():
                for project in session.full_projects:
                    full.setdefault(project, set()).add(executor)

        if refusing != conditions.refusing or full != conditions.full:
            conditions.refusing.clear()
            conditions.refusing.update(refusing)
            conditions.full.clear()
            conditions.full.update(full)
            self._term.proposer.wake_planner()
