"""Checks the promises of docs/concepts/guarantees.md.

The oracle keeps its own account of what users have asked for, and of what has really run on the executors. It reads
the committed rows only as claims, which it compares with that account. The argument of each call is a unique name.
"""

from collections import Counter, defaultdict
from zlib import crc32

from msgspec import Struct, field

from tests.sim.sched import catalog
from tests.sim.sched.apis import Waits, bucket_of, cost_of
from tiflow.sched.actions import limits, retries
from tiflow.sched.actions.data import results
from tiflow.sched.actions.duplicates.unique_jobs import if_exists_of
from tiflow.sched.state.calls import CANCELLATIONS, CallRequest, Code, Kind, Role
from tiflow.sched.state.options import CallOptions
from tiflow.spec import steps
from tiflow.spec.model import DEVICE, UNLIMITED_RETRIES

UNCLAIMED = "listen"  #: the `StepSpec.line` of a wait for a signal whose value the workflow never reads
_OWN_FAILURES = (Code.RAISED, Code.CRASHED, Code.TIMED_OUT)
_FAILURES = (*_OWN_FAILURES, Code.NOT_STARTED, Code.EXECUTOR_FAULT)


class Violation(AssertionError):
    """The cluster has broken a promise."""


def require(condition, subject, problem):
    if not condition:
        raise Violation(f"{subject}: {problem}")


class Item(Struct):
    """A call, or one item of a map."""

    running: object = None  #: the attempt
    fence: int = 0  #: of the newest attempt
    produced: list[bytes] = []  #: by all attempts
    accepted: list[bytes] = []  #: the results that were committed
    is_done: bool = False  #: whether it has succeeded, and nobody has asked to run it again
    failures: int = 0  #: that certainly use up a retry, since the newest retry by a user
    setbacks: int = 0  #: all failures, including those that may be free
    has_failed_finally: bool = False
    is_canceled: bool = False
    grants: int = 0
    #: Whether an attempt with `at_most_once` has begun, and neither its own failure nor a user allows another one.
    is_spent: bool = False


class Work(Struct, eq=False):
    """What one request asks for."""

    name: str
    request: CallRequest
    customers: list[str]
    owner: "Work | None"
    sources: list  #: pairs of a work and an index; the index is None if the call gets no value from that source
    program: object
    items: list[Item]
    schedule: str = ""  #: for a run; a schedule is named after its `overlap`
    backfill: str = ""  #: for a run that a backfill has started
    is_regular: bool = False  #: whether it is a regular run that was not postponed
    arguments: str = ""  #: the name of the newer work whose arguments it has taken
    uid: int = 0
    rank: int = 0  #: the uid with which it was first accepted; only a retry gives a step a new rank
    key: str = ""
    outcome: object = None  #: as the state has last shown it
    not_before_ms: int = 0  #: wall clock
    may_be_canceled: bool = False
    may_be_withdrawn: bool = False  #: whether it may be canceled for as long as no attempt has begun
    may_be_retried: bool = False
    was_retried: bool = False
    is_halted: bool = False  #: whether it is paused or canceled, so that none of its calls may be granted
    is_acknowledged: bool = False
    has_left: bool = False  #: whether it was archived or deleted
    ends: Counter = field(default_factory=Counter)  #: by the trigger of a follow-up, like the next field
    follow_ups: Counter = field(default_factory=Counter)
    inbox: list[bytes] = []  #: the signals that no step has received, oldest first
    signals: list[bytes] = []  #: all that it was sent

    def __str__(self):
        return self.name

    @property
    def may_begin_again(self):
        """Whether a user has asked to retry it, or to retry a workflow above it."""
        return self.may_be_retried or (self.owner is not None and self.owner.may_begin_again)


class GangAttempt(Struct):
    members: set[int] = set()
    joined: set[int] = set()
    is_broken: bool = False


class Grant(Struct):
    """A lease, with the options and the limits that applied when it was granted."""

    work: Work
    options: CallOptions
    allowances: dict[str, int]  #: by limit, the concurrency or the count of the rate
    gang: GangAttempt | None


def step_name(workflow, spec):
    return f"{workflow.name}.{spec.round}{'c' if spec.is_cleanup else 's'}{spec.number}"


class Oracle:
    def __init__(self, world):
        self.world = world
        self.works = {}  #: by name
        self.created = []  #: the works that have had a row, oldest first
        self.grants = {}  #: by fence
        self.archive = {}  #: by uid, the rows of a job that is not in the state
        self.joins = {}  #: by the name of a step, the job that the step waits for
        self.blocked_allocations = set()  #: the ids of the allocations that have ever given up their slot
        self.spare_attempts = set()  #: uid, attempt and `cleanup_from` of each grant of a spare process
        # What operators have set.
        self.version = ""
        self.is_app_deleted = False
        self.allowances = {}
        self.paused_limits = set()
        self.waits = Waits()
        self.drained = set()
        self.has_limited_memory = False

        self._by_uid = {}
        self._by_key = {}
        self._recorded = {}  #: by the name of a step, its outcome
        self._holders = defaultdict(dict)  #: by bucket and by work and index, the fence and the allowance
        self._starts = defaultdict(list)  #: by bucket, the time, the fence and the allowance
        self._newest_ordered = {}  #: by project and customer, the uid and the index of the newest attempt
        self._scheduled_times = set()
        self.concurrencies = {}  #: by backfill
        self._latest_wall_ms = 0

    def add_work(self, name, project, function, *, is_job, owner=None, sources=(), program=None, **fields):
        """Return the work with this name, and create it if it is new. `fields` are those of its request."""
        if name not in self.works:
            count = fields.get("items", 1)
            customers = [catalog.CUSTOMERS[crc32(f"{name}/{index}".encode()) % 3] for index in range(count)]
            columns = {"customer": customers}
            if self.world.weather.has_apis:
                columns["tokens"] = [str(cost_of(name, index)) for index in range(count)]
            keys = limits.encode_keys(columns)
            request = CallRequest(function, name.encode(), name if is_job else "", project, limit_keys=keys, **fields)
            items = [Item() for _ in range(count)]
            self.works[name] = Work(name, request, customers, owner, list(sources), program, items)
        return self.works[name]

    def produce(self, work, index):
        """Return a result that no other attempt has."""
        produced = work.items[index].produced
        produced.append(f"{work.name}[{index}]#{len(produced)}".encode())
        return produced[-1]

    # ---- what really happens on the executors

    def begin(self, attempt):
        work, options = attempt.grant.work, attempt.grant.options
        item = work.items[attempt.index]
        self.world.note("attempts", attempt)
        require(item.running is None, attempt, f"overlaps with {item.running}")
        require(attempt.fence > item.fence, attempt, "an earlier attempt had a higher fence")
        require(not item.is_done, attempt, "runs again after it has succeeded")
        require(not item.is_spent, attempt, "runs again although it has at_most_once")
        item.is_spent = options.at_most_once
        item.running, item.fence = attempt, attempt.fence
        if not work.request.id:
            require(work.name not in self._recorded, attempt, "runs although its step is recorded")
        if work.program is None and attempt.grant.gang is None and options.retries != UNLIMITED_RETRIES:
            require(item.failures <= options.retries, attempt, f"runs again after {item.failures} failures")
        self._check_turn(attempt)
        self._check_unique(attempt)
        self._check_order(attempt)
        self._check_key(attempt)
        self._check_inputs(attempt)
        self._check_room(attempt)
        self._check_gang(attempt)
        for limit in options.limits:
            self._check_limit(attempt, limit)

    def begin_local_step(self, work):
        self.world.note("local steps", work)
        require(work.name not in self._recorded, work, "runs although its step is recorded")

    def finish(self, attempt, *, has_succeeded):
        work = attempt.grant.work
        if attempt.grant.gang is not None and not has_succeeded:
            attempt.grant.gang.is_broken = True
        if attempt.began_at_ms is None:
            return
        work.items[attempt.index].running = None
        if work.program is None:  # a workflow holds its limits until it ends
            self._release_limits(work, attempt.index)

    def _release_limits(self, work, index):
        for holders in self._holders.values():
            holders.pop((work, index), None)

    def _with_same_key(self, work):
        """Return the other jobs that have the `unique` key of a job."""
        key = (work.request.project, work.request.unique)
        same = [other for other in self.created if (other.request.project, other.request.unique) == key]
        return [other for other in same if other is not work and other.request.unique]

    def _check_turn(self, attempt):
        """Only the runs of one backfill may be active together, unless the schedule allows overlaps."""
        work = attempt.grant.work
        if work.schedule in ("", "allow"):
            return
        for_schedule = [other for other in self.created if other.schedule == work.schedule and other is not work]
        active = [other for other in for_schedule if any(item.running for item in other.items)]
        for other in active:
            is_same_backfill = work.backfill and other.backfill == work.backfill
            is_retried = work.ends or other.ends  # a run keeps its turn if items are recomputed before its end
            require(is_same_backfill and not is_retried, attempt, f"runs together with {other}")
        require(len(active) < self.concurrencies.get(work.backfill, 1), attempt, "its backfill has too many runs")

    def _check_unique(self, attempt):
        work = attempt.grant.work
        if not work.request.unique:
            return
        for other in self._with_same_key(work):
            require(not any(item.running for item in other.items), attempt, f"overlaps with {other}")
            require(other.uid > work.uid or other.outcome is not None, attempt, f"runs before {other} has ended")

    def _check_order(self, attempt):
        """The calls of a customer begin in the order of their creation, unless a user has retried one of them."""
        work = attempt.grant.work
        if work.was_retried or not any(limit.ordered for limit in attempt.grant.options.limits):
            return
        self.world.note("ordered", attempt)
        line, rank = (work.request.project, work.customers[attempt.index]), (work.rank, attempt.index)
        require(rank >= self._newest_ordered.get(line, rank), attempt, "runs after a later call of its customer")
        self._newest_ordered[line] = rank

    def _check_key(self, attempt):
        work, key = attempt.grant.work, attempt.dispatch.key
        require(work.key in ("", key), attempt, "its idempotency key has changed")
        require(self._by_key.setdefault(key, work) is work, attempt, f"has the key of {self._by_key[key]}")
        work.key = key

    def _check_inputs(self, attempt):
        sources, outcomes = attempt.grant.work.sources, attempt.dispatch.inputs
        require(len(outcomes) == len(sources) and None not in outcomes, attempt, "runs without all its inputs")
        for (source, index), outcome in zip(sources, outcomes, strict=True):
            if index is None:
                require(source.ends, attempt, f"runs before {source} has ended")
                continue
            self.world.note("inputs", attempt, source)
            is_right = outcome.code is Code.SUCCEEDED and outcome.values[0] in source.items[index].accepted
            require(is_right, attempt, f"gets {outcome} from {source}[{index}]")

    def _check_room(self, attempt):
        executor, options = attempt.executor, attempt.grant.options
        running = [other for other in executor.attempts if other.began_at_ms is not None]
        sharing = [other for other in running if other.allocation.id == attempt.allocation.id]
        require(len(sharing) <= options.calls_per_worker, attempt, "its process has too many calls")
        used = Counter()
        for other in {other.allocation.id: other for other in running}.values():
            amounts = dict(other.grant.options.resources)
            gpu = amounts.pop("gpu", 0)
            require(len(other.allocation.devices) == -(-gpu // DEVICE), other, "has the wrong number of GPUs")
            used.update({device: min(gpu, DEVICE) for device in other.allocation.devices})
            if other.allocation.is_spare:
                used.update(amounts, spares=1)
            # A blocked call continues without waiting for room.
            elif other.allocation.id not in self.blocked_allocations:
                used.update(amounts, slots=1)
        capacity = {"cpu": float("inf"), "slots": executor.slots, "spares": 1} | executor.capacity
        capacity |= dict.fromkeys(range(capacity.get("gpu", 0) // DEVICE), DEVICE)
        for name, amount in used.items():
            require(amount <= capacity.get(name, 0), attempt, f"its executor uses {amount} of the resource {name}")
        for selector in options.selectors:
            require(executor.labels.get(selector.key) in selector.values, attempt, "its selector does not match")
        if executor.dedication is not None:
            self.world.note("dedicated attempts", attempt)
            projects = executor.dedication.projects or catalog.PROJECTS
            require(attempt.grant.work.request.project in projects, attempt, "its executor serves other projects")
            selected = ("", *(selector.key for selector in options.selectors))
            require(executor.dedication.label in selected, attempt, "does not select its dedicated executor")

    def _check_gang(self, attempt):
        gang = attempt.grant.gang
        if gang is None:
            return
        self.world.note("members", attempt)
        require(gang.joined == gang.members, attempt, "starts before its peers are ready")
        for item in attempt.grant.work.items:
            require(item.running is None or item.running.grant.gang is gang, attempt, "an older peer still runs")

    def _check_limit(self, attempt, limit):
        """A limit may have been lowered since a grant, so the newest of the grants that count decides."""
        work, now_ms = attempt.grant.work, self.world.now_ms
        bucket = bucket_of(limit, work, attempt.index)
        cost = 1
        if limit.cost:
            self.world.note("costs", attempt)
            cost = cost_of(work.arguments or work.name, attempt.index)
        use = (attempt.fence, attempt.grant.allowances[limit.name], cost)
        if limit.rate is None:
            self._holders[bucket][work, attempt.index] = use
            uses = list(self._holders[bucket].values())
        else:
            self._starts[bucket].append((now_ms, use))
            uses = [use for at_ms, use in self._starts[bucket] if now_ms - at_ms < limit.rate.window_ms]
        total = sum(cost for _, _, cost in uses)
        require(total <= max(uses)[1], attempt, f"brings the use of the limit {bucket} to {total}")

    def count_report(self, reported, outcome, is_accepted):
        if outcome is None or not is_accepted:
            return
        for number, attempt in enumerate(reported):
            item = attempt.grant.work.items[attempt.index]
            if outcome.code is Code.SUCCEEDED:
                item.accepted.append(outcome.values[number])
                item.is_done = attempt.grant.gang is None
            if outcome.code in (*_OWN_FAILURES, Code.NOT_STARTED, Code.SNOOZED):
                item.is_spent = False
            item.failures += outcome.code in _OWN_FAILURES and attempt.grant.gang is None
            for affected in [item] if attempt.grant.gang is None else attempt.grant.work.items:
                affected.setbacks += outcome.code in _FAILURES
            item.has_failed_finally |= outcome.is_final

    # ---- what the log claims

    def observe(self, state, applied):
        self._latest_wall_ms = max(self._latest_wall_ms, state.clock.wall_ms)
        changed = [(old, call) for _, old, call in applied.changes.get("calls", ()) if call is not None]
        for old, call in changed:
            if old is None and call.kind is not Kind.ITEMS and call.uid not in self.archive:
                self._observe_creation(call)
            if call.request.unique:  # it may have taken the arguments of a newer call
                self._by_uid[call.uid].customers = self.works[call.request.arguments.decode()].customers
                self._by_uid[call.uid].arguments = call.request.arguments.decode()
        for _, old, step in applied.changes.get("steps", ()):
            self._observe_step(state, old, step)
        for old, call in changed:
            self.world.note("rows", call.uid, call.request.arguments, call.kind.name, call.phase.name, call.position)
            if call.uid in self.archive:
                self._observe_outcome(state, self._observe_return(call), call)
            elif call.kind is not Kind.ITEMS:
                self._observe_outcome(state, old, call)
        gangs = {}
        for _, call in changed:
            if call.lease is not None and call.lease.fence not in self.grants:
                self._observe_grant(call, gangs, state.clock.now_ms)
                self._check_version_of_step(state, call)
        for work, gang in gangs.items():
            require(len(gang.members) == len(work.items), work, "only a part of the gang was granted")
        for update in applied.archive:
            self._observe_departure(update)

    def _observe_creation(self, call):
        request = call.request
        if request.schedule:
            work = self._observe_run(request, call.role)
        elif request.cause is None:
            work = self.works[request.id if request.unique else request.arguments.decode()]
        else:
            self.world.note("follow-ups", request.id)
            work = self.add_work(request.id, request.project, request.function, is_job=True)
            self.works[request.cause.job_id].follow_ups[request.cause.outcome.code is Code.SUCCEEDED] += 1
        require(not work.uid, work, "was created twice")
        work.uid = call.uid
        work.rank = work.rank or call.uid
        work.not_before_ms = call.submitted_at_ms + work.request.delay_ms if work.request.delay_ms else 0
        self._by_uid[call.uid] = work
        self.created.append(work)

    def _observe_run(self, request, role):
        self.world.note("runs", request.id)
        time = (request.schedule, request.scheduled.at_ms or request.id)  # a triggered run has no time
        require(time not in self._scheduled_times, request.id, "is the second run for its time")
        require(self._latest_wall_ms >= request.scheduled.at_ms, request.id, "has started before its time")
        self._scheduled_times.add(time)
        fields = {} if request.items is None else {"items": request.items}
        work = self.add_work(request.id, request.project, request.function, is_job=True, **fields)
        work.schedule = request.schedule
        work.backfill = request.by
        work.is_regular = bool(request.scheduled.at_ms) and not work.backfill and role is not Role.POSTPONED
        return work

    def _observe_return(self, call):
        """Return the row that the archive had."""
        self.world.note("unarchived", call.request.id)
        self._by_uid[call.uid].has_left = False
        return self.archive.pop(call.uid)["calls"][0]

    def _observe_grant(self, call, gangs, now_ms):
        is_items = call.kind is Kind.ITEMS
        work = self._by_uid[call.owner if is_items else call.uid]
        first = call.position if is_items else 0
        options = catalog.options_of(work.request, call.version)
        require(not (options.at_most_once and call.lease.prefetched), work, "is prefetched despite at_most_once")
        require(not work.is_halted, work, "is granted while it is paused or canceled")
        if work.owner is not None and not work.request.id:
            require(not work.owner.is_halted, work, "is granted while its owner is paused or canceled")
        require(self._latest_wall_ms >= work.not_before_ms, work, "is granted during its delay")
        require(call.lease.seat.executor not in self.drained, work, "is granted to a drained executor")
        if call.version and work.program is None and (work.owner is None or work.owner.program is None):
            require(call.version == self.version, work, f"is granted with the old version {call.version}")
        if call.lease.seat.is_spare:
            self.world.note("runs in spare processes", work)
            require(work.program and work.items[0].grants, work, "gets a spare process, but is no woken workflow")
            self.spare_attempts.add((call.uid, call.attempt, call.cleanup_from))
        violation = self.waits.violation(work, first, options, now_ms)
        require(not violation, work, violation)
        allowances = {}
        for limit in options.limits:
            require(limit.name not in self.paused_limits, work, f"is granted while {limit.name} is paused")
            own = self.allowances.get(bucket_of(limit, work, first)) or self.allowances.get(limit.name)
            allowances[limit.name] = own or limit.concurrency or limit.rate.count
        gang = None
        if options.gang and is_items:
            gang = gangs.setdefault(work, GangAttempt())
            gang.members.add(first)
        for item in work.items[first : first + call.count]:
            require(not item.is_canceled, work, "an item is granted after it was canceled")
            item.grants += 1
        self.grants[call.lease.fence] = Grant(work, options, allowances, gang)

    def _check_version_of_step(self, state, call):
        if call.is_pinned and call.owner in state.workflows and not call.request.id:
            version = state.calls[call.owner].version
            require(call.version == version, self._by_uid[call.uid], f"is not granted with version {version}")

    def _observe_outcome(self, state, old, call):
        work, outcome = self._by_uid[call.uid], call.outcome
        work.outcome = outcome
        if call.cleanup_from and call.request.unique and self._may_be_replaced(work):
            work.may_be_canceled, work.is_halted = True, False  # a cleanup ends a pause
        if outcome is None or (old is not None and old.outcome == outcome and old.ended_at_ms == call.ended_at_ms):
            return
        self.world.note(f"ended: {outcome.code.name}", work)
        work.is_halted = False
        work.ends[None if outcome.code in CANCELLATIONS else outcome.code is Code.SUCCEEDED] += 1
        self._release_limits(work, 0)
        require(all(item.running is None for item in work.items), work, "has ended while it runs")
        require(self._has_reason(work, call, outcome.code), work, f"has ended with {outcome} for no reason")
        if call.kind is Kind.MAP:
            self._check_results(state, work)
        elif outcome.code is Code.SUCCEEDED and call.kind is not Kind.SUBMISSIONS:
            require(list(outcome.values) == work.items[0].accepted[-1:], work, f"has the wrong result {outcome}")
        elif call.kind is Kind.CALL:
            require(not work.items[0].is_done, work, f"has succeeded, but has ended with {outcome}")

    def _has_reason(self, work, call, code):
        options = CallOptions() if work.request.overrides is None else work.request.overrides.values
        if code is Code.SUCCEEDED:
            return True
        if code is Code.CANCELED and work.may_be_withdrawn and not work.items[0].fence:
            self.world.note("withdrawn", work)
            return True
        if code in CANCELLATIONS and call.request.unique and self._may_be_replaced(work):
            return True
        if code in CANCELLATIONS and work.schedule == "replace" and work.is_regular and not work.was_retried:
            return True
        if code in CANCELLATIONS or code is Code.CLIENT_GONE:
            return work.may_be_canceled or self._may_lose_owner(work) or bool(work.sources)
        if code in _FAILURES:
            return self._has_used_retries(work, work.items[0])
        reasons = {
            Code.LOST: work.items and work.items[0].grants >= retries.LOST_EXECUTORS_MAX,
            Code.NOT_REPEATED: work.request.function.endswith(catalog.ONCE) and work.items and work.items[0].grants,
            Code.DEADLINE_PASSED: options.deadline_ms,
            Code.EXPIRED: options.expires_ms,
            Code.ITEMS_FAILED: call.kind in (Kind.MAP, Kind.SUBMISSIONS),
            Code.TOO_MANY_FAILURES: options.max_failures,
            Code.INPUT_FAILED: work.sources,
            Code.CANNOT_RUN: work.request.function.startswith(f"{catalog.APP}/"),
            Code.TOO_MANY_STEPS: work.program and self.world.weather.bounds.steps_max < 10,
        }
        return bool(reasons.get(code))

    def _may_be_replaced(self, work):
        newer = [other for other in self._with_same_key(work) if other.uid > work.uid]
        duplicates = [other for other in newer if other.request.function == work.request.function]
        return any(if_exists_of(other.request) == "replace" for other in duplicates)

    def _may_lose_owner(self, work):
        owner = work.owner
        return owner is not None and (owner.program is not None or owner.may_be_canceled)

    def _has_used_retries(self, work, item):
        retries = 1
        if work.request.overrides is not None and "retries" in work.request.overrides.names:
            retries = work.request.overrides.values.retries
        return item.has_failed_finally or 0 <= retries < item.setbacks

    def _check_results(self, state, work):
        outcomes = {}
        for number in range(state.maps[work.uid].pages):
            for result in map(results.decode_result, state.pages[work.uid, number].results):
                for index in range(result.position, result.position + result.count):
                    outcomes[index] = results.outcome_of_item(result, index)
        succeeded = 0
        for index, item in enumerate(work.items):
            outcome, subject = outcomes.get(index), f"{work}[{index}]"
            require(outcome is not None, subject, "has no outcome")
            if outcome.code is Code.SUCCEEDED:
                succeeded += 1
                require(list(outcome.values) == item.accepted[-1:], subject, f"has the wrong result {outcome}")
                continue
            require(not item.is_done, subject, f"has succeeded, but has the outcome {outcome}")
            if outcome.code in _FAILURES and outcome.rank is None:
                require(self._has_used_retries(work, item), subject, "has failed although it has retries left")
        require(succeeded == state.maps[work.uid].succeeded, work, "its items are miscounted")
        is_complete = succeeded == len(work.items)
        if work.items:  # an empty map can still be canceled or skipped
            require(is_complete == (work.outcome.code is Code.SUCCEEDED), work, f"has ended with {work.outcome}")
        if work.request.function.endswith(":gang"):
            require(is_complete or not succeeded, work, "only a part of the gang has succeeded")

    def _observe_step(self, state, old, step):
        uid = (step or old).uid
        workflow = self._by_uid[uid]
        if workflow.has_left:  # the steps are being deleted, or are returning from the archive
            return
        is_replaced = uid in state.calls and old is not None and (step is None or step.spec != old.spec)
        if is_replaced and old.spec.line == UNCLAIMED and old.outcome is not None and old.outcome.values:
            workflow.inbox = sorted([*workflow.inbox, *old.outcome.values], key=workflow.signals.index)
        if is_replaced and (old.outcome is None or old.outcome.code is not Code.SUCCEEDED):
            self._forget_step(step_name(workflow, old.spec))
        if step is None or step.outcome is None or step.spec.kind in (steps.CONTINUE, steps.END):
            return
        name, outcome = step_name(workflow, step.spec), step.outcome
        if old is not None and old.outcome == outcome:
            return
        require(name not in self._recorded, name, "was recorded twice")
        self._recorded[name] = outcome
        self.world.note("steps", name, outcome.code.name)
        if outcome.code is not Code.SUCCEEDED:
            return
        if step.spec.kind == steps.SIGNAL:
            self.world.note("signals", name)
            require(outcome.values[0] in workflow.inbox, name, f"has received {outcome.values[0]} a second time")
            workflow.inbox.remove(outcome.values[0])
        elif step.spec.kind == steps.SLEEP:
            require(self._latest_wall_ms >= step.began_at_ms + step.spec.wait_ms, name, "has woken too early")
        elif step.spec.kind in (steps.CALL, steps.JOB):
            item = self.joins.get(name, self.works.get(name)).items[0]
            if step.spec.line == "local" and not step.call:
                item.accepted += [value for value in outcome.values if value in item.produced]
            require(outcome.values[0] in item.accepted, name, f"has the wrong result {outcome}")

    def _forget_step(self, name):
        """Allow a step that has not succeeded to begin again, after a retry or an upgrade of its workflow.
        An upgrade must not give the step another rank or more retries."""
        self._recorded.pop(name, None)
        work = self.works.get(name)
        if work is None or work.request.id:
            return
        work.uid = 0
        if work.may_begin_again:
            work.rank = work.items[0].failures = 0
            work.items[0].is_spent = False

    def _observe_departure(self, update):
        work = self._by_uid[update.change.uid]
        self.world.note("archived", work)
        work.has_left = True
        if update.change.action == "store":
            self.archive[work.uid] = update.rows
            (job,) = update.rows["calls"]
            require(job.outcome is not None and job.outcome == work.outcome, work, "was archived before its end")
            kept = {signal.value for signal in update.rows.get("signals", ()) if not signal.is_received}
            require(kept == set(work.inbox), work, f"has the signals {kept} instead of {work.inbox}")

    def check_history(self):
        """Check what must be true once everything has ended."""
        for work in self.works.values():
            if work.is_acknowledged:
                require(work.has_left, work, "was acknowledged, and is lost")
            if work.request.overrides is None or not work.request.id or self.has_limited_memory:
                continue
            options = work.request.overrides.values
            if options.on_success is not None:
                require(work.follow_ups[True] == min(1, work.ends[True]), work, "on_success has not run once")
            if options.on_failure is not None:
                require(work.follow_ups[False] >= work.ends[False], work, "on_failure has not run for each failure")
