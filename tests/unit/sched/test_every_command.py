"""A log with every command and every field leads to one state, however a master reaches it."""

from collections import Counter
from functools import cache
from random import Random
from typing import Any, get_args

from msgspec import NODEFAULT, msgpack
from msgspec.structs import astuple, fields, replace

from tests.support.entries import encode_entry
from tests.support.invariants import check
from tiflow.master.api.repairs import check_spec
from tiflow.sched.apply.admission import admit
from tiflow.sched.apply.archiving.prune import prunable
from tiflow.sched.apply.archiving.unarchive import unarchive_commands
from tiflow.sched.apply.machine import Machine
from tiflow.sched.apply.repairs import plan_digest, plan_retry, plan_upgrade
from tiflow.sched.plan.duties import due, due_timers
from tiflow.sched.plan.planner import plan
from tiflow.sched.state.bounds import Bounds
from tiflow.sched.state.commands import (
    FORMAT,
    Acknowledge,
    AddGroup,
    AddToken,
    AdmitExecutor,
    AnyCommand,
    AppendCalls,
    BlockTasks,
    CancelJob,
    CancelTasks,
    CloseGroups,
    CloseJoining,
    DeleteApp,
    DeleteArchived,
    DeleteJob,
    DeleteProject,
    DeleteSchedule,
    DeleteSecret,
    DeployApp,
    DrainExecutor,
    EndTimers,
    Entry,
    ExpireArchived,
    ExpireExecutor,
    ExpireJob,
    FireSchedule,
    JoinGang,
    MarkState,
    NoteBuild,
    OpenJoining,
    PauseJob,
    PauseSchedule,
    Place,
    PlaceTasks,
    Preemption,
    PreemptTasks,
    PruneJobs,
    PutSchedule,
    PutSecret,
    RebindJobs,
    RecordSteps,
    RegisterExecutor,
    ReleaseJobs,
    RerunLost,
    ResealSecrets,
    RestoreJob,
    ResumeJob,
    RetryTasks,
    RevokeCertificates,
    RevokeToken,
    RewindSchedule,
    ScheduleStart,
    SendSignal,
    SetBounds,
    SetFormat,
    SetHold,
    SetLimit,
    SetProject,
    StartBackfill,
    StopBackfill,
    SubmitJob,
    SuspendJob,
    SweepLimits,
    TaskEvent,
    TaskEvents,
    TriggerSchedule,
    UndrainExecutor,
    UpgradeJob,
    UseToken,
    WakeJobs,
    decode_entry,
)
from tiflow.sched.state.model import (
    AccessToken,
    ArchivedJob,
    Ended,
    FollowUp,
    Group,
    Job,
    JoinedExecutor,
    Placement,
    ResultRow,
    Retry,
    Secret,
    TaskStep,
    job_state,
)
from tiflow.sched.state.schema import PLAIN_TABLES
from tiflow.sched.state.snapshot import Head
from tiflow.spec.deployed.apps import AppFunction, AppVersion, Timing
from tiflow.spec.deployed.signatures import KEYWORD_ONLY, Hint, Parameter, RecordField
from tiflow.spec.limits import LimitSpec, LimitUse, Rate
from tiflow.spec.model import (
    RUN_ALONE,
    Attachment,
    Blob,
    Call,
    Cause,
    Command,
    Files,
    GroupSpec,
    JobSpec,
    Packages,
    PlacementPolicy,
    Program,
    Python,
    RetryPolicy,
    ScheduledTime,
    Selector,
    Ulimits,
)
from tiflow.spec.record import Record
from tiflow.spec.steps import (
    ANY,
    CALL,
    CANCEL,
    CANCELED,
    CONTINUE,
    END,
    FORCE,
    JOB,
    JOB_CANCELED,
    SIGNAL,
    SLEEP,
    START,
    Need,
    Outcome,
    Renewal,
    Step,
    StepSpec,
)

#: the records in the tables of a snapshot, and its head
STORED = (Head, Job, Group, Placement, Ended, Retry, ResultRow, *(table.record for table in PLAIN_TABLES.values()))


@cache
def recorded() -> "Recorder":
    """Return a cluster that has seen all kinds of events: failures, losses, cancels, pauses, timeouts, lost results,
    pools and pruned jobs."""
    recorder = Recorder()
    recorder.run()
    return recorder


def test_a_replay_of_the_log_and_a_snapshot_lead_to_the_same_state() -> None:
    replayed, restored = Machine(), Machine()

    for entry in recorded().log:
        replayed.apply(entry)
    restored.restore(b"".join(recorded().machine.snapshot()))

    check(replayed.state)
    assert replayed.state.revision > 100
    assert b"".join(replayed.snapshot()) == b"".join(restored.snapshot())


def test_the_log_uses_every_command_and_every_field() -> None:
    """Extend the recorder when you add a command or a field."""
    found: set[tuple[type, str]] = set()
    machine = Machine()
    for entry in recorded().log:
        accepted = zip(decode_entry(entry).commands, machine.apply(entry), strict=True)
        add_used_fields(tuple(command for command, reply in accepted if reply.error is None), found)

    unused = all_fields(AnyCommand) - found - {(Step, "running_since_ms")}  # no step of an archived job runs
    # UnarchiveJob only copies records of the state, whose fields the snapshot covers
    copied = (*STORED, FollowUp, Renewal, TaskStep)
    assert sorted(f"{kind.__name__}.{name}" for kind, name in unused if kind not in copied) == []


def all_fields(annotation: Any, outer: tuple[type, ...] = ()) -> set[tuple[type, str]]:
    """Return (record, name of the field) for all records that a value may contain, and each record itself with ""."""
    found: set[tuple[type, str]] = set()
    if isinstance(annotation, type) and issubclass(annotation, Record) and annotation not in outer:
        found.add((annotation, ""))
        for field in fields(annotation):
            found |= {(annotation, field.name)} | all_fields(field.type, (*outer, annotation))
    for part in get_args(annotation):
        found |= all_fields(part, outer)
    return found


def add_used_fields(value: Any, found: set[tuple[type, str]]) -> None:
    """Add the fields that are not at their default, in all records in `value`."""
    if isinstance(value, dict):
        value = tuple(value.values())
    if isinstance(value, Record):
        found.add((type(value), ""))
        for field in fields(type(value)):
            part = getattr(value, field.name)
            default = field.default if field.default_factory is NODEFAULT else field.default_factory()
            if part != default:
                found.add((type(value), field.name))
            add_used_fields(part, found)
    elif isinstance(value, tuple):
        for part in value:
            add_used_fields(part, found)


class Recorder:
    """Records the log of a simulated cluster."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.log: list[bytes] = []
        self.now_ms = 1_700_000_000_000
        self.random = Random(1)
        self.seen: Counter[str] = Counter()  #: by state and failure of jobs, to show what the log covers

    def propose(self, *commands: AnyCommand, term_at_ms: int = 0) -> None:
        self.now_ms += 250
        commands = tuple(admit(self.machine.state, command) for command in commands)
        entry = encode_entry(Entry(self.now_ms, self.now_ms + 7, commands, term_at_ms))
        self.log.append(entry)
        self.machine.apply(entry)
        for job in self.machine.state.jobs.values():
            self.seen[job_state(job, self.machine.state.groups_of(job))] += 1
            self.seen[job.failure] += 1

    def run(self) -> None:
        self.propose(SetFormat(FORMAT, "origin"))
        self.set_bounds_and_restore()
        for number in range(4):
            self.register(number, boot=0)
        self.use_rare_fields()
        self.propose(SetProject("team", 90, 5_000, 50, 3), SetProject("gone"), SetProject("going"))
        self.propose(AddToken(AccessToken("going", b"0", "ci", "viewer", ("going",))), DeleteProject("going"))
        self.propose(DeleteProject("gone"), DeleteProject("gone", has_no_jobs=True))
        for name in ("tick", "tock", "gone"):
            self.propose(self.schedule(name))
        self.propose(DeleteSchedule("gone"))
        for number in range(12):
            self.propose(self.submission(number), self.submission(number))
        for step in range(60):
            self.run_step(step)
            self.use_pool(step)
            if step % 12 == 11:
                self.prune()
        for number in range(12, 20):  # so that the final state contains all kinds of records
            self.propose(self.submission(number))
        for executor in tuple(self.machine.state.executors.values()):
            self.propose(UndrainExecutor(executor.name))
            self.register(int(executor.uid[-1]), boot=100)
        for step in (60, 64, 68):
            self.run_step(step)
        self.use_archive()
        self.use_tokens()
        self.use_limits()
        self.use_follow_ups()
        self.use_durable_jobs()
        self.use_apps()
        self.use_gangs()
        self.propose(Acknowledge(("job", "lost", "failed"), 7, "löwe"), Acknowledge(("job", "lost", "failed"), 6))
        self.propose(SetProject("large", data_bytes_max=1 << 40, memory_bytes_max=1 << 30))
        self.propose(DrainExecutor("e1", 60_000), RestoreJob("lost", 5))
        for left_ms in (0, 7_000):
            self.propose(SetHold(9_000, ("new:1",)), SetHold(8_000))
            self.propose(SetHold(left_ms, counts_down=self.machine.state.revision), SetHold(0, counts_down=1))

    def set_bounds_and_restore(self) -> None:
        """Set other limits, and restore a job of a lost cluster."""
        limits = Bounds(*(limit + 1 for limit in astuple(Bounds())))
        spec = replace(self.jobs_with_rare_fields()[0], id="restored")
        restored = RestoreJob("lost", 5, spec, "token-restored", 7, paused=True)
        restored = replace(restored, reason="its steps are lost", key="0" * 32, failures_reported=1)
        submissions = RestoreJob("lost", 5, ended=(("token-ended", "ended", 3),))
        first = RestoreJob("lost", 5, origin="first")
        self.propose(SetBounds(limits), first, submissions, restored, MarkState(), PlaceTasks((), first_id=1 << 50))

    def use_limits(self) -> None:
        """Place tasks with keys out of order, after a new leader has advanced the log time."""
        state = self.machine.state
        use = LimitUse(LimitSpec("mail", 1, Rate(2, 60_000), "customer"), ("a", "a", "b"))
        spec = JobSpec("limited", (GroupSpec("g", Command(("true",)), 3, limits=(use,)),))
        self.propose(SubmitJob(spec, "token-limited", self.now_ms), RegisterExecutor("l", "b", "l", "l:1", 4))
        uid, incarnation = state.jobs["limited"].uid, state.executors["l"].incarnation
        self.propose(PlaceTasks(tuple(Place(uid, "g", index, index + 1, 1, "l", incarnation) for index in (2, 0, 1))))
        started = tuple(TaskEvent(row.id, row.start, row.stop, "started") for row in state.placements_of(uid))
        self.propose(TaskEvents("l", incarnation, started), term_at_ms=self.now_ms + 100)
        shared = JobSpec("shared", (GroupSpec("g", Python("m:f"), 3, calls_per_worker=3),))
        place = Place(0, "g", 0, 3, 1, "l", incarnation, "key.0.1")
        self.propose(SubmitJob(shared, "token-shared", self.now_ms), PlaceTasks((place,), "shared", "token-shared"))
        released = TaskEvent(state.next_placement - 1, 0, 1, "released", exit_code=RUN_ALONE)
        self.propose(TaskEvents("l", incarnation, (released,)))
        self.propose(SetLimit("default", "mail", 2, Rate(3, 60_000), paused=True, reset=True), SweepLimits())

    def use_gangs(self) -> None:
        """Run a round of a gang that fails, and leave the next round unfinished."""
        state = self.machine.state
        self.propose(RegisterExecutor("gang", "b", "gang", "g:1", 2))
        incarnation = state.executors["gang"].incarnation
        group = GroupSpec("g", Command(("true",)), 2, retry=RetryPolicy(3, 0, 1, 0), gang=True)
        self.propose(SubmitJob(JobSpec("gang", (group,)), "token-gang", self.now_ms))
        for attempt, ended in ((1, 2), (2, 1)):
            self.propose(PlaceTasks((Place(state.jobs["gang"].uid, "g", 0, 2, attempt, "gang", incarnation),)))
            id = state.next_placement - 1
            failed = TaskEvent(id, 0, ended, "failed", exit_code=1)
            self.propose(JoinGang(id, 20_000), TaskEvents("gang", incarnation, (failed,)))

    def jobs_with_rare_fields(self) -> list[JobSpec]:
        """Return jobs with the fields that `submission` does not use."""
        gpu = Selector("gpu", "in", ("a100", "h100"))
        retry = RetryPolicy(3, 0.005, 1.5, 7)
        command = Command(("true",), result="stdout")
        python = Python(
            "m:f", functions=(b"p",), main=b"m", python="3.11", cloudpickle="3", program=Program("p", ("/i",), "3.11")
        )
        call = Python(
            "",
            attached=True,
            reader="r",
            functions=(b"f",),
            main=b"m",
            initializer=b"i",
            program=Program("p", selectors=(Selector("zone", "exists"),)),
        )
        ulimits = Ulimits(1 << 30, 99, 1 << 20, 9)
        groups = (
            GroupSpec("command", command, 4, (), (gpu,), retry, 9, 7, ulimits=ulimits, gang=True, image="a"),
            GroupSpec(
                "python",
                python,
                4,
                retry=RetryPolicy(retry_on=("ValueError",)),
                outputs=("*.txt",),
                setup="m:g",
                keep_warm_ms=1,
                isolated=True,
                preemptible=True,
                show_values=False,
            ),
            GroupSpec("call", call, 1, (msgpack.encode([b"x"]),), directory="/d"),
        )
        spec = JobSpec("", (), arguments="x=1", parameters=("x",), scheduled_arguments="day=2026-03-01")
        return [replace(spec, id=f"rare-{group.name}", groups=(group,)) for group in groups]

    def use_rare_fields(self) -> None:
        """Use the fields of commands that the steps do not use."""
        state = self.machine.state
        executor, now_ms = state.executors["uid-0"], self.now_ms
        place = Place(0, "python", 0, 4, 1, executor.uid, executor.incarnation)
        command, python, call = self.jobs_with_rare_fields()
        for spec in (command, call):
            self.propose(SubmitJob(spec, spec.id, now_ms), CancelJob(spec.id), DeleteJob(spec.id))
        submit = SubmitJob(replace(python, id="rare"), "token-rare", now_ms)
        self.propose(submit, PlaceTasks((place,), "rare", "token-rare"))
        (placement,), job = state.placements.values(), state.jobs["rare"]
        kept = msgpack.encode([[9_999, b"sha"]] * 2)
        events = (
            TaskEvent(placement.id, 0, 2, "succeeded", kept, cpu_us=5, memory_bytes=6),
            TaskEvent(
                placement.id, 2, 3, "failed", error="no such function", final=True, exception=msgpack.encode(b"x")
            ),
        )
        self.propose(
            BlockTasks(placement.id, (3,), stalled=True),
            PreemptTasks((Preemption(placement.id, (3,), "to make room"),)),
            TaskEvents(executor.uid, executor.incarnation, events),
            RerunLost(job.uid, 0, 1, missing=True, is_retry=True, by="ann"),
            PauseJob("rare", job.uid),
            ExpireExecutor(executor.uid, executor.incarnation, "it shut down", goodbye=True),
            CancelJob("rare", job.uid),
            RetryTasks("rare", "retry-rare", job.uid, "python", ((0, 3),)),
            CancelJob("rare", job.uid),
            DeleteJob("rare", job.uid),
        )
        self.register(0, boot=1)
        work = Command(("true",))
        listed = JobSpec("", (GroupSpec("a", work, 0, items_file="/f"),))
        self.propose(PutSchedule("listed", listed, "@daily", "UTC", "l", "skip", "skip", now_ms))
        self.propose(DeleteSchedule("listed"))
        spec = JobSpec("", (GroupSpec("a", work, 0, items_glob="/in/*"),))
        put = PutSchedule("rare", spec, "* * * * *", "UTC", "s", "allow", "skip", now_ms, paused=True)
        items = {"a": (1, (msgpack.encode(["x"]),))}
        trigger = TriggerSchedule("rare", "rare-now", "now", now_ms, items, distinct=("a",), local_time="2026-11-25")
        self.propose(put, trigger, PauseSchedule("rare", False, now_ms))
        uid = state.schedules["rare"].uid
        self.propose(FireSchedule("rare", uid, now_ms, now_ms, "rare-1", now_ms + 1, items))
        self.propose(FireSchedule("rare", uid, now_ms + 1, now_ms + 1, "rare-2", 0, failure="cannot be read"))
        self.propose(StartBackfill("rare", uid, "backfill", ((10, 40),), 3, 2, True))
        past = FireSchedule("rare", uid, 10, 10, "rare-10", 20, items, local_time="1970", backfill=state.revision)
        self.propose(past, CancelJob("rare-10"), replace(past, at_ms=20, next_at_ms=30, failure="cannot be read"))
        self.propose(StopBackfill("rare"))
        copy = GroupSpec("a", work, scheduled=ScheduledTime("1970", "UTC", "rare-10", 10, 20))
        self.propose(PutSchedule("stuck", JobSpec("", (copy,)), "@daily", "UTC", "stuck", "skip", "skip", now_ms))
        late = FireSchedule("stuck", state.revision, now_ms, now_ms, "stuck-2", now_ms + 86_400_000)
        self.propose(TriggerSchedule("stuck", "stuck-1", "stuck", now_ms, by="ada@analytical"), late)
        self.propose(CancelJob("stuck-1"), DeleteSchedule("stuck"))
        self.propose(RewindSchedule("rare", 0, now_ms), DeleteSchedule("rare"))
        self.propose(replace(put, runs=(state.jobs["rare-now"].uid,)), DeleteSchedule("rare"))
        self.propose(*(RegisterExecutor("uid-9", at, "e9", "h9:1", 1, location=at, key_id="key") for at in "ab"))
        self.propose(NoteBuild(state.jobs["rare-now"].uid, "e9"))
        self.propose(CloseGroups(state.jobs["rare-now"].uid, "it cannot be planned"))

    def use_apps(self) -> None:
        """Deploy two versions of an app, delete it, and deploy it again."""
        hint = Hint("union", parts=(Hint("record", "m:Order"), Hint("choice", choices=("1",))))
        parameter = Parameter("order", KEYWORD_ONLY, True, hint, {"m:Order": (RecordField("id", Hint("int"), True),)})
        parameter = replace(parameter, default_key="1", default="1")
        job = JobSpec("", (GroupSpec("main", Python("m:f", deployed="shop/f")),), is_call=True)
        timing = Timing("0 0 1 1 *", "Europe/Berlin", "allow", "run-once")
        function = AppFunction("m:f", job, (parameter,), b'{"retries":1}', timing, "Send.")
        version = AppVersion("a" * 12, GroupSpec("code", Python("", (".",))), {"f": function}, ("m",))
        first = DeployApp("shop", version, "first", 0, {"f": ScheduleStart(1 << 50, (1,))}, "ada")
        state = self.machine.state
        self.propose(first)
        second = replace(first, version=replace(version, id="b" * 12), token="second", replaces=state.revision)
        call = Call(0, ("order",), (("7",),), ("timeout_ms",), replace(job.groups[0], timeout_ms=5), "none", 7)
        for id, own in (("by-name", call), ("misfit", Call(2))):
            submission = SubmitJob(replace(job, id=id, call=own), id, self.now_ms)
            self.propose(submission, PlaceTasks((), id, id, version=version.id))
        self.propose(second)
        self.propose(RebindJobs((state.jobs["by-name"].uid,)))
        self.propose(DeleteApp("shop", state.apps["shop"].current.revision, force=True))
        self.propose(replace(first, schedules={"f": ScheduleStart(1 << 50)}))

    def register(self, number: int, boot: int) -> None:
        labels = {"gpu": "a100"} if number == 0 else {}
        self.propose(
            RegisterExecutor(
                f"uid-{number}", f"boot-{boot}", f"e{number}", f"h{number}:1", 2, labels, "0.1", {"gpu": 1, "cpu": 90}
            )
        )

    def submission(self, number: int) -> SubmitJob:
        limited = number % 3 == 2
        retry = RetryPolicy(
            attempts=9 if number % 4 == 3 else 1 + number % 3,
            backoff_s=0.1,
            backoff_multiplier=1.2,
            backoff_max_s=300,
        )
        selectors = (Selector("gpu", "exists"),) if number % 4 == 0 else ()
        items = (msgpack.encode(list(range(256))), msgpack.encode(list(range(44)))) if number % 2 else ()
        groups = (
            GroupSpec("map", Python("m:f", ("/p",), options=("retries",)), 300, items, selectors, retry),
            GroupSpec(
                "reduce",
                Command(("sh", "-c", "{index}"), "/"),
                5,
                env={"A": "b"},
                retry=replace(retry, retry_on=(7,)) if limited else retry,
                timeout_ms=9,
                resources={"cpu": 50, "gpu": 1} if limited else {},
                placement=PlacementPolicy("binpack", "gpu", 3) if number % 4 == 1 else PlacementPolicy(),
            ),
        )
        spec = JobSpec(
            f"job-{number}",
            (groups[number % 5 in (0, 2, 4)],),
            50 + number % 2,
            {"team": "x"},
            max_failures=9 * (number % 4 == 1),
            job_timeout_ms=50_000 * limited,
            queue_timeout_ms=7_000 * (number == 6),
            project="team" if number % 3 == 0 else "default",
        )
        return SubmitJob(spec, f"token-{number}", self.now_ms, "ada@analytical" * (number % 5 > 0))

    def schedule(self, name: str) -> PutSchedule:
        overlap = "replace" if name == "tock" else "skip"
        spec = JobSpec("", (GroupSpec("g", Command(("true",)), 3),), project="team")
        next_ms = self.now_ms + 5_000
        return PutSchedule(name, spec, "*/5 * * * * *", "UTC", f"token-{name}", overlap, "run-once", next_ms)

    def fire(self, step: int) -> None:
        for at_ms, name in tuple(self.machine.state.fires):
            if at_ms <= self.now_ms:
                uid, missed = self.machine.state.schedules[name].uid, step % 9 == 0
                job_id = "" if missed else f"{name}-{at_ms}"
                fire = FireSchedule(name, uid, at_ms, at_ms, job_id, self.now_ms + 5_000)
                self.propose(fire, fire)
        if step % 10 == 4:
            trigger = TriggerSchedule("tick", f"t{step}", f"t{step}", self.now_ms, by="ada@analytical")
            self.propose(PauseSchedule("tick", True, 0), trigger)
        if step % 10 == 7:
            self.propose(PauseSchedule("tick", False, self.now_ms + 1_000))

    def defer_jobs(self) -> None:
        """Leave a delayed job in the state, let another submission join it, and release a second one."""
        spec = JobSpec("later", (GroupSpec("g", Command(("true",))),), start_at_ms=1 << 45, unique="key")
        for one in (spec, replace(spec, id="joins"), JobSpec("soon", spec.groups, delay_ms=1)):
            self.propose(SubmitJob(one, f"token-{one.id}", self.now_ms))
        self.now_ms += 1
        self.propose(ReleaseJobs((self.machine.state.jobs["soon"].uid,)), CancelJob("soon"))

    def run_step(self, step: int) -> None:
        if step == 20:
            self.defer_jobs()
        self.fire(step)
        state, random = self.machine.state, self.random
        targets = {executor.uid: 150 for executor in state.executors.values()}
        self.propose(PlaceTasks(tuple(plan(state, self.now_ms, targets))))
        for placement in tuple(state.placements.values()):
            if random.random() < 0.6:
                self.propose(self.events(placement))
        executor = random.choice(list(state.executors.values()))
        if step % 7 == 3:
            self.propose(ExpireExecutor(executor.uid, executor.incarnation, "test"))
        if step % 7 == 5:
            self.register(int(executor.uid[-1]), boot=step)
        if step % 8 == 2:
            self.propose(DrainExecutor(executor.name, (None, 700)[step % 16 // 8]), DrainExecutor("unknown"))
        if step % 8 == 6:
            self.propose(*(UndrainExecutor(name) for name in state.drains))
        if step % 15 == 9 and state.jobs:
            alive = [job.id for job in state.jobs.values() if not job.ended_at_ms and not job.closed]
            self.propose(CancelJob(random.choice(alive or list(state.jobs)), by="löwe"))
        if step % 4 == 2 and state.jobs:
            self.propose(DeleteJob(random.choice(list(state.jobs))))
        if step % 6 == 1 and state.jobs:
            self.propose(PauseJob(random.choice(list(state.jobs)), by="ada@analytical"))
        if step % 6 == 5:
            self.propose(*(ResumeJob(job.id, job.uid, "löwe") for job in state.jobs.values() if job.paused))
        if step % 5 == 3:
            ended = [job.id for job in state.jobs.values() if job.ended_at_ms]
            self.propose(*(RetryTasks(job_id, f"retry-{step}", by="löwe") for job_id in ended[:3]))
        late = due(state, (), self.now_ms)
        self.propose(*late, *(ExpireJob(command.uid) for command in late if isinstance(command, ExpireJob)))
        lost = [key for key, row in state.results.items() if row.outcome == "succeeded"]
        if step % 5 == 4 and lost:
            uid, row = random.choice(lost)
            self.propose(
                RerunLost(uid, row, state.results[uid, row].start, others_from=step % 2 * row - 1 + step % 2)
            )

    def use_pool(self, step: int) -> None:
        """Add groups, cancel some of their tasks, and drop them. The pool is sealed, or fails without its client."""
        if step % 20 == 0:
            spec = JobSpec(f"pool-{step}", (), open=True, client_ttl_ms=9_000, is_call=True)
            self.propose(SubmitJob(spec, f"token-{spec.id}", self.now_ms))
        job = self.machine.state.jobs.get(f"pool-{step // 20 * 20}")
        if job is None:
            return
        items = (msgpack.encode([b"x"] * 5),)
        group = GroupSpec(
            f"call-{step}",
            Python("", ("/p",), (b"f",), python="3.11", cloudpickle="3", attached=True),
            5,
            items,
            retry=RetryPolicy(1),
        )
        old = tuple(name for name in self.machine.state.group_names.get(job.uid, ()))
        add = AddGroup(job.uid, job.added + 1, group, old[:2])
        append = AppendCalls(job.uid, job.added + 2, group.name, msgpack.encode([b"y"]), old[:1])
        self.propose(add, add, append, append)
        if step % 3 == 1:
            self.propose(
                CancelTasks(job.uid, group.name, 1, 3), CancelTasks(job.uid, old[0] if old else "", 0, 9, True)
            )
        if step % 20 == 19:
            self.propose(CloseGroups(job.uid, "its client is gone" * (step % 40 == 39), old[:1]))

    def use_archive(self) -> None:
        """A job with many rows is archived, returns, is archived again, expires, and is deleted."""
        state = self.machine.state
        self.propose(RegisterExecutor("uid-8", "boot", "e8", "h8:1", 70))
        spec, token = JobSpec("rows", (GroupSpec("g", Command(("false",)), 70),)), f"{7:032}#"
        submit, incarnation = SubmitJob(spec, f"{token}2", self.now_ms), state.revision
        self.propose(submit)
        uid, placement = state.jobs["rows"].uid, state.next_placement
        self.propose(PlaceTasks((Place(uid, "g", 0, 70, 1, "uid-8", incarnation),)))
        ends = tuple(TaskEvent(placement, at, at + 1, "failed", error=str(at), final=True) for at in range(70))
        self.propose(TaskEvents("uid-8", incarnation, ends))
        parts = unarchive_commands(state.copy_of(state.jobs["rows"]))
        archived = ArchivedJob("rows", uid, "failed", 1, 2)
        expiry = ExpireArchived(state.expired_total, (archived,))
        removal = [
            expiry,
            expiry,
            ExpireArchived(9, ()),
            DeleteArchived(replace(archived, expired=True, is_notification=True)),
        ]
        for commands in (parts, removal):
            if "rows" in state.jobs:
                self.propose(PruneJobs(state.revision, ((uid, state.jobs["rows"].mod_revision),)), *commands)
        self.propose(*(kind("job-19", reason="why") for kind in (PauseJob, ResumeJob, CancelJob)))
        self.propose(replace(self.schedule("tick"), token="new", cron="* * * * *", replaces=True))
        self.propose(submit, replace(submit, token=f"{token}1"), replace(parts[0], uid=1))

    def use_tokens(self) -> None:
        old = AccessToken("old", b"1", "ci", "viewer", ("team",), "admin", 1, 2, 3, b"key", authority="ca")
        new, in_file = (
            AccessToken("new", b"2", "e7", "join"),
            replace(old, id="file", is_in_file=True, is_deleted=True),
        )
        self.propose(AddToken(old), RevokeToken(in_file), AddToken(new), AddToken(replace(new, digest=b"3")))
        first, second = (AccessToken(id, b"4", "admin", "admin", master=f"{id}:1") for id in ("first", "second"))
        self.propose(AddToken(first, ("first:1",)), AddToken(second, ("second:1",)))
        self.propose(UseToken("new", b"a"), UseToken("new", b"b"), RevokeToken(new), AddToken(new))
        self.propose(RevokeCertificates("e7", ("new",)))
        joiner = AdmitExecutor(JoinedExecutor("stranger", "10.0.0.8", b"key"))
        self.propose(joiner, OpenJoining(1 << 42, ("m2:1",)), joiner, joiner, CloseJoining("a reason"), joiner)
        secret = Secret("default/db", "key", b"sealed", "admin", 1)
        self.propose(PutSecret(secret), PutSecret(replace(secret, name="a/b")), *[DeleteSecret("a/b")] * 2)
        reseal = ResealSecrets("new", {secret.name: (b"seal", b"again!")}, ("key",))
        self.propose(reseal, reseal, replace(reseal, key_id="key"), PutSecret(secret))
        group = GroupSpec("main", Command(("true",)), secrets={"DB": "default/db"})
        self.propose(SubmitJob(JobSpec("secretive", (group,)), "secretive", self.machine.state.now_ms))
        sent, pack = Files("/p", is_sent=True), Attachment(Blob("0" * 64, 10), "pack", 1, 2)
        first = replace(group, secrets={}, outputs=("*",), attachments=(pack,), files=replace(sent, stdin="text"))
        files = Files("/p", "/p", ("{item}",), stdin_file="a", is_sent=True, start="b")
        files = replace(files, has_src=True)
        groups = (
            first,
            replace(first, name="data", files=replace(sent, stdin_data=b"data")),
            replace(first, name="later", files=files),
        )
        used = Attachment(Blob("0" * 64, 1), "packages"), Attachment(Blob("1" * 64, 1), start=1, stop=2)
        kinds = Packages(("a==1",)), Packages(file="/uv.lock"), Packages(prebuilt="ml")
        packaged = (
            GroupSpec(f"g{at}", group.work, 2, attachments=used, packages=one) for at, one in enumerate(kinds)
        )
        for one in (*groups, *packaged):
            spec = JobSpec(f"sent-{one.name}", (one,), keep_ms=2_000)
            self.propose(SubmitJob(spec, spec.id, self.machine.state.now_ms))

    def use_follow_ups(self) -> None:
        """Two jobs fail in one command, and a schedule cannot start its run. A job without a project gets none."""
        state, main = self.machine.state, GroupSpec("main", Command(("false",)), retry=RetryPolicy(1))
        alarm = JobSpec(
            "",
            (
                replace(
                    main,
                    cause=Cause("failed", "cloned", "error", "tick", 1, 2, 3),
                    keys_by_item=True,
                ),
            ),
        )
        spec = JobSpec("", (main,), on_failure=alarm, on_success=alarm)
        specs = replace(spec, id="f1"), replace(spec, id="f2"), replace(spec, id="f3")
        self.propose(*(SubmitJob(one, one.id, state.now_ms) for one in specs))
        self.propose(RegisterExecutor("uid-7", "boot", "e7", "h7:1", 3))
        incarnation, first = state.revision, state.next_placement
        places = (Place(state.jobs[one.id].uid, "main", 0, 1, 1, "uid-7", incarnation) for one in specs)
        ends = (TaskEvent(first + at, 0, 1, "failed", error="broken") for at in range(3))
        self.propose(PlaceTasks(tuple(places)), TaskEvents("uid-7", incarnation, tuple(ends)))
        for name, project in (("missing", "default"), ("orphan", "gone")):
            self.propose(put := replace(self.schedule(name), spec=replace(spec, project=project), next_at_ms=1))
            self.propose(FireSchedule(put.name, state.revision, 1, 1, "", 0))

    def use_durable_jobs(self) -> None:
        """A job takes steps of each kind, waits, fails, is archived, and continues with its child."""
        state, work = self.machine.state, Python("m:f", durable=True, code=b"m")
        master = GroupSpec("master", work, 1, (msgpack.encode([{}]),), retry=RetryPolicy(2, 0.1, 1.2, 300))
        spec = JobSpec("durable", (master,), open=True)
        self.propose(SubmitJob(spec, "durable", self.now_ms))
        self.propose(RegisterExecutor("uid-6", "boot", "e6", "h6:1", 9))
        uid, on, own = state.jobs["durable"].uid, ("uid-6", state.revision), state.next_placement
        self.propose(PlaceTasks((Place(uid, "master", 0, 1, 1, *on),)))
        calls = [StepSpec(number, CALL, "f", 7, "m.py:1", (number - 1,) * (number > 1)) for number in range(1, 6)]
        calls = [replace(one, ordinal=one.number - 1) for one in calls]
        calls[1] = replace(calls[1], uncompared=("Handle",), arguments="x=1")
        three = replace(master, name="f-2", count=3, items=(msgpack.encode([{}] * 3),))
        for command in (
            RecordSteps(own, begin=(calls[0],), outcome=Outcome(b"value"), run_ms=7),
            RecordSteps(own, begin=tuple(calls[1:4]), group=three),
            RecordSteps(own, 0, (replace(calls[4], needs=(1,)),), None, replace(master, name="f-5"), has_failed=True),
            RecordSteps(own, begin=(StepSpec(6, JOB, "g"),), child=replace(spec, id="child")),
            RecordSteps(own, begin=(StepSpec(7, SLEEP, wait_ms=100),)),
            RecordSteps(own, begin=(StepSpec(8, SIGNAL, "go"),)),
            SuspendJob(own, 8, 3),
            SendSignal("durable", uid, "one", "go", b"\x01"),
            SendSignal("durable", 0, "two", "go", b"\x02"),
        ):
            self.propose(command, command)
        suspend = SuspendJob(own, ANY, state.steps.of(uid).order, Need(1, 2, 3, 4))
        self.propose(suspend)
        self.propose(WakeJobs((uid,)), suspend)
        self.propose(due_timers(state, self.now_ms) or EndTimers(()))
        for index in (0, 1):
            self.propose(PlaceTasks((Place(uid, "f-2", index, index + 1, 1, *on),)))
            self.propose(TaskEvents(*on, (TaskEvent(own + 1 + index, index, index + 1, "started"),)))
            if index:
                self.propose(
                    RecordSteps(own + 2, index, outcome=Outcome(Blob("0" * 64, 1 << 20), "an error", "trace"))
                )
            ended = TaskEvent(own + 1 + index, index, index + 1, "succeeded", msgpack.encode([b"r"]))
            self.propose(TaskEvents(*on, (ended,)))
        skipped = StepSpec(9, CALL, "f", needs=(3,))
        self.propose(RecordSteps(own, begin=(skipped,), outcome=Outcome(error="step 3 has failed", cause=3)))
        self.propose(RecordSteps(own, begin=(StepSpec(10, END, needs=(2,)),), outcome=Outcome(b"e", "an error")))
        self.propose(TaskEvents(*on, (TaskEvent(own, 0, 1, "failed", error="an error", final=True, step=11),)))
        cancels = [one for one in due(state, (), self.now_ms) if isinstance(one, CancelJob)]
        parts = unarchive_commands(state.copy_of(job := state.jobs["durable"]))
        self.propose(*cancels, PruneJobs(state.revision, ((uid, job.mod_revision),)), *parts)
        self.propose(RetryTasks("durable", "again"), *cancels)
        assert not any(state.jobs[id].closed for id in ("durable", "child"))
        self.loop_and_cancel(replace(spec, id="loop"), on)
        self.retry_in_child(spec, on)
        self.repair(replace(spec, id="repaired"), on)

    def repair(self, spec: JobSpec, on: tuple[str, int]) -> None:
        """A workflow is checked and upgraded while a call waits, and is retried from its first step."""
        state = self.machine.state
        master = replace(spec.groups[0], work=Python("m:f", durable=True, deployed="flows/f"))
        spec = replace(spec, groups=(master,))

        def deploy(letter: str) -> None:
            functions = {"f": AppFunction("m:f", replace(spec, id=""))}
            version = AppVersion(letter * 12, GroupSpec("code", Python("", (".",))), functions)
            known = state.apps.get("flows")
            self.propose(DeployApp("flows", version, letter, known.current.revision if known else 0))

        def run(job: JobSpec, *records: RecordSteps) -> None:
            self.propose(SubmitJob(job, job.id, self.now_ms))
            own = state.next_placement
            self.propose(PlaceTasks((Place(state.jobs[job.id].uid, "master", 0, 1, 1, *on),)))
            self.propose(*(replace(record, placement=own) for record in records))
            self.propose(TaskEvents(*on, (TaskEvent(own, 0, 1, "released"),)))

        deploy("a")
        first = RecordSteps(0, begin=(StepSpec(1, CALL, "f", generation=1),), outcome=Outcome(b"value"))
        run(spec, first, RecordSteps(0, begin=(StepSpec(2, CALL, "g"),), group=replace(master, name="g-2")))
        deploy("b")
        plan = plan_upgrade(state, job := state.jobs[spec.id])
        verdict = RecordSteps(0, begin=(StepSpec(1, END),), outcome=Outcome(b"\x80"))
        run(check_spec(state, plan[0]._replace(from_step=2)), verdict)
        self.propose(UpgradeJob(job.id, "upgrade", job.uid, plan_digest(state, plan), "ada"))
        self.propose(CancelJob(job.id, force=True))
        self.propose(RetryTasks(job.id, "same", same_version=True), CancelJob(job.id, force=True))
        deploy("c")
        retry = RetryTasks(job.id, "retry", from_step=1)
        self.propose(replace(retry, checked=plan_digest(state, plan_retry(state, state.jobs[job.id], retry))))
        assert (state.jobs[job.id].version, len(state.jobs[job.id].renewals)) == ("c" * 12, 1)

    def retry_in_child(self, spec: JobSpec, on: tuple[str, int]) -> None:
        """A workflow and its child are canceled, and continue at a step of the child."""
        state = self.machine.state
        failure = Outcome.of_error("ValueError")

        def run(id: str, attempt: int, *records: RecordSteps) -> None:
            own = state.next_placement
            self.propose(PlaceTasks((Place(state.jobs[id].uid, "master", 0, 1, attempt, *on),)))
            self.propose(*(replace(record, placement=own) for record in records))
            self.propose(TaskEvents(*on, (TaskEvent(own, 0, 1, "released"),)))

        self.propose(SubmitJob(replace(spec, id="outer"), "outer", self.now_ms))
        run("outer", 1, RecordSteps(0, begin=(StepSpec(1, JOB, "g"),), child=replace(spec, id="inner")))
        run("inner", 1, RecordSteps(0, begin=(StepSpec(1, CALL, "f"),), outcome=failure))
        self.propose(CancelJob("outer", force=True))
        self.propose(CancelJob("inner", force=True))
        self.propose(RetryTasks("outer", "in child", from_step=1, child_steps=(1,)))
        assert not state.jobs["inner"].ended_at_ms
        assert not state.steps.of(state.jobs["inner"].uid).steps
        self.propose(CancelJob("outer", force=True), CancelJob("inner", force=True))

    def loop_and_cancel(self, spec: JobSpec, on: tuple[str, int]) -> None:
        """A workflow starts a job, cancels a future, continues as new, and is canceled twice."""
        state = self.machine.state
        spec = replace(spec, groups=(replace(spec.groups[0], grace_ms=3_600_000),))
        self.propose(SubmitJob(spec, "loop", self.now_ms))
        uid, own = state.jobs["loop"].uid, state.next_placement
        self.propose(PlaceTasks((Place(uid, "master", 0, 1, 1, *on),)))
        for command in (
            RecordSteps(own, begin=(StepSpec(1, START, "g"),), child=replace(spec, id="started")),
            RecordSteps(own, begin=(StepSpec(2, CALL, "f"),), group=replace(spec.groups[0], name="f-2")),
            RecordSteps(own, begin=(StepSpec(3, CANCEL, FORCE, needs=(2,)),)),
            RecordSteps(own, begin=(StepSpec(4, SIGNAL, "go"),)),
            SendSignal("loop", uid, "one", "go", b"\x01"),
            RecordSteps(own, begin=(StepSpec(5, CONTINUE, unclaimed=(4,)),), outcome=Outcome(b"arguments")),
            TaskEvents(*on, (TaskEvent(own, 0, 1, "released"),)),
            CancelJob("loop"),
            PlaceTasks((Place(uid, "master", 0, 1, 2, *on),)),
            RecordSteps(own + 1, begin=(StepSpec(2, CANCELED, round=1, is_cleanup=True),), outcome=JOB_CANCELED),
            CancelJob("loop", force=True),
        ):
            self.propose(command, command)
        assert list(state.steps.of(uid).steps) == [1, 2]

    def prune(self) -> None:
        """Prune jobs that ended some time ago."""
        state = self.machine.state
        command = prunable(state, state.revision - 20, self.now_ms, 5_000)
        if command is not None:
            self.propose(command, command)

    def events(self, placement: Placement) -> TaskEvents:
        middle = self.random.randint(placement.start, placement.stop)
        kinds = self.random.choices(("succeeded", "failed", "released", "canceled"), (12, 3, 1, 1), k=2)
        events = [TaskEvent(placement.id, placement.start, placement.stop, "started")]
        for kind, start, stop in zip(kinds, (placement.start, middle), (middle, placement.stop), strict=True):
            results = msgpack.encode([self.random.choice((b"r", [9_999, b"sha"]))] * (stop - start))
            if start < stop:
                succeeded = kind == "succeeded"
                text = "" if succeeded else "an error"
                code, run_ms = self.random.choice(((1, 0), (1, 900), (7, 0)))
                results = results if succeeded else b""
                events.append(TaskEvent(placement.id, start, stop, kind, results, text, code, run_ms=run_ms))
        return TaskEvents(placement.executor, placement.incarnation, tuple(events))
