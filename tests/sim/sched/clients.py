"""What users and operators do.

Each activity is a generator. It yields a number to wait for that many milliseconds, or a `Message` to wait for the
reply. A client repeats its message until a reply arrives, and an old copy may still arrive long after that.
"""

from datetime import date, timedelta
from functools import partial
from itertools import count

from msgspec.structs import replace

from tests.sim.sched import catalog
from tests.sim.sched.masters import Message
from tests.sim.sched.oracle import require
from tests.sim.sched.workflows import SIGNAL_NAME, draw_program, with_templates
from tests.sim.sched.world import ACTIVITIES
from tests.unit.sched.support import own
from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.master.translation.options import with_values
from tiflow.master.views.jobs import job_state
from tiflow.sched.actions import (
    app_versions,
    archive,
    cancel_and_pause,
    executors,
    jobs,
    limits,
    maps,
    submissions,
    workflows,
)
from tiflow.sched.actions.admin import projects
from tiflow.sched.actions.calls import is_given_up
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.duplicates.unique_jobs import if_exists_of
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import duplicates_of, find_job, jobs_with_key
from tiflow.sched.actions.recovery import unarchiving
from tiflow.sched.actions.repairs import manual_retries, upgrading, workflow_retries
from tiflow.sched.actions.repairs.workflow_retries import WorkflowRetry
from tiflow.sched.actions.schedules import backfills, definitions, due_runs
from tiflow.sched.state.calls import CallRequest
from tiflow.sched.state.cluster import Project, Release
from tiflow.sched.state.options import FollowUp
from tiflow.sched.state.schedules import Schedule
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.limits import Rate
from tiflow.spec.model import UNLIMITED_RETRIES
from tiflow.spec.rules import check_character

TIMEOUT_MS = 400
BACKLOG_ITEMS = 25


class Clients:
    def __init__(self, world, masters):
        self.world, self.rng = world, world.rng
        self.masters, self.oracle = masters, masters.oracle
        self.active = 0  #: activities that have not ended
        self._numbers = count(1)
        self._idle_names = []  #: the names of the clients that have no unanswered start

    def step(self):
        weather = self.world.weather
        if weather.is_busy and self.world.chance(0.1):
            self._keep_backlog()
        if not self.world.chance(weather.activity_rate):
            return
        weights = [ACTIVITIES.get(name, 1) for name in weather.activities]
        for name in self.rng.choices(weather.activities, weights, k=self.rng.choice((1, 1, 1, 4))):
            self.spawn(getattr(self, name)())

    def _keep_backlog(self):
        classes = self.masters.state.index.class_items
        waiting = sum(
            items for sched_class, items in classes.items() if sched_class.function.endswith(("plain", "medium"))
        )
        if waiting < BACKLOG_ITEMS and self.masters.leader is not None:
            function = self.rng.choice(("plain", "medium", "medium", "wide"))
            if self.world.chance(0.7):
                self.spawn(self._start_job(function, items=12))
            else:
                self.spawn(self._start_job(function))

    # ---- the network

    def spawn(self, activity):
        self.active += 1
        self._continue(activity, None)

    def _continue(self, activity, reply):
        try:
            awaited = activity.send(reply)
        except StopIteration:
            self.active -= 1
            return
        if isinstance(awaited, Message):
            self._repeat(awaited, [activity])
        else:
            self.world.after(awaited, self._continue, activity, None)

    def _repeat(self, message, waiting):
        if not waiting:
            return
        world = self.world
        delay_ms = world.delay_ms()
        if world.chance(world.weather.loss_rate):
            delay_ms = self.rng.randint(0, 3_000)
        world.after(delay_ms, self.masters.receive, message, partial(self._answer, waiting))
        world.after(TIMEOUT_MS, self._repeat, message, waiting)

    def _answer(self, waiting, reply):
        if (
            waiting
            and not isinstance(reply.error, Unavailable)
            and not self.world.chance(self.world.weather.loss_rate)
        ):
            self.world.after(self.world.delay_ms(), self._continue, waiting.pop(), reply)

    # ---- new work

    def start_call(self, **fields):
        yield from self._start_job(self.rng.choice(self.world.weather.functions), **fields)

    def start_map(self, **fields):
        function = self.rng.choice(self.world.weather.functions)
        sizes = (0, 1, 3, 6, 70) if function.endswith("short") else (0, 1, 3, 6)
        yield from self._start_job(function, items=self.rng.choice(sizes), **fields)

    def start_duplicates(self):
        """Start several jobs with one key in quick succession."""
        start = self.rng.choice((self.start_call, self.start_call, self.start_map, self.start_workflow))
        for _ in range(3):
            self.spawn(start(unique="c"))
            yield self.rng.choice((0, 20, 200))
        yield from self._repeat_recent("c")

    def _repeat_recent(self, key):
        """Start the arguments of a recent job again, without `if_exists`."""
        recent = [work for work in self.oracle.created[-10:] if work.request.unique == key and not work.sources]
        if recent:
            earlier = self.rng.choice(recent[-2:])
            fields = {"items": earlier.request.items} if earlier.request.items is not None else {}
            work, _ = self._new_work(
                earlier.request.project, "plain", [], is_job=True, program=earlier.program, **fields
            )
            work.request = replace(earlier.request, id=work.request.id, overrides=None)
            yield from self._start(work, [])

    def start_gang(self):
        yield from self._start_job(self.rng.choice(("gang", "app/gang")), items=self.rng.randint(1, catalog.GANG_MAX))

    def start_workflow(self, **fields):
        program = draw_program(self.rng, self.world.weather.functions)
        function = self.rng.choice(("flow", "capped-flow", "app/flow"))
        if self.world.weather.has_moves:
            function = "app/flow"
        yield from self._start_job(function, program=program, **fields)

    def start_burst(self):
        """Start more workflows than a project with tight quotas can run at once."""
        for _ in range(20):
            self.spawn(self.start_workflow())
            yield 0

    def _start_job(self, function, **fields):
        project = self._some_project()
        if self.world.chance(0.15):
            fields["unique"] = self.rng.choice("ab")
        if self.world.chance(0.15):
            fields["delay_ms"] = self.rng.randint(1, 1_500)
        if self.world.chance(0.5):
            fields["overrides"] = self._some_options(project, is_task=function in catalog.TASKS)
        if "unique" in fields and (if_exists := self.rng.choice(("join", "queue", "replace", None))):
            fields["overrides"] = with_values(fields.get("overrides"), {"if_exists": if_exists})
        recent = [work for work in self.oracle.created[-10:] if work.request.id and not work.request.client]
        candidates = [job for job in recent if job.request.project == project]
        if function.startswith("ordered"):  # it must not wait for a workflow, whose steps may stand behind it
            candidates = [job for job in candidates if not (job.program or job.sources or job.request.unique)]
            fields.pop("unique", None)
        yield from self._start(*self._new_work(project, function, candidates, is_job=True, **fields))

    def _some_project(self):
        return self.rng.choices(catalog.PROJECTS, (3, 1))[0]

    def _some_options(self, project, *, is_task):
        follow_up = FollowUp(catalog.function_in(project, "plain"))
        options = {
            "priority": self.rng.choice((10, 90)),
            "retries": self.rng.choice((0, 3, UNLIMITED_RETRIES)),
            "deadline_ms": self.rng.randint(1, 2_000) * self.rng.choice((1, 100)),
            "expires_ms": self.rng.randint(1, 1_000) * self.rng.choice((1, 100)),
            "max_failures": 1,
            "keep_ms": 0,
            "preemptible": True,
            "on_failure": follow_up,
            "on_success": follow_up,
        }
        if self.world.weather.has_long_leases:
            options["lease_ms"] = self.rng.choice((500, 1_800, 4_000))
        if is_task and self.world.chance(0.5):
            options["limits"] = (catalog.LIMITS[f"{project}:{self.rng.choice(('cap', 'each', 'rate-each'))}"],)
            options["resources"] = (("gpu", 600),)
            options["calls_per_worker"] = 2
        return own(**{name: value for name, value in options.items() if self.world.chance(0.25)})

    def _new_work(self, project, function, candidates, **fields):
        """Return a work whose inputs are some of the candidates, and the sources of those inputs."""
        expected, sources = [], []
        for source in self.rng.sample(candidates, min(len(candidates), self.rng.choice((0, 0, 1, 2)))):
            if source.request.id and (not source.items or self.world.chance(0.2)):
                expected.append((source, None))
                sources.append(InputSource(source.uid, is_only_awaited=True))
            elif source.request.items:
                index = self.rng.randrange(source.request.items)
                expected.append((source, index))
                sources.append(InputSource(source.uid, index))
            elif source.items:
                expected.append((source, 0))
                sources.append(InputSource(source.uid))
        name, function = f"w{next(self._numbers)}", catalog.function_in(project, function)
        if self.world.chance(0.5):  # the state does not remember such an id, so only receipts prevent duplicates
            digits = f"{next(self._numbers):012}"
            name += f"-{digits}{check_character(digits)}"
        return self.oracle.add_work(name, project, function, sources=expected, **fields), sources

    def _start(self, work, sources):
        """Return whether a new job was started."""
        client = self._idle_names.pop() if self._idle_names else f"client-{work.name}"
        token = repeated_starts.Token(client, next(self._numbers), self.masters.state.clock.now_ms)
        start = partial(_start_and_check_join, request=work.request, token=token, sources=sources)
        reply = yield Message(partial(with_templates, request=work.request, action=start))
        self._idle_names.append(client)
        if reply.error is not None:
            return False
        receipt = reply.value
        job = self.oracle.works[receipt.job_id]
        require(job.uid == receipt.uid, work, "was acknowledged with the uid of another job")
        require(receipt.is_new == (job is work), work, f"was acknowledged as {job}")
        job.is_acknowledged = True
        if job is not work:
            self.world.note("joins", work, job)
            require(job.request.unique == work.request.unique != "", work, f"has joined {job}")
            require(job.request.function == work.request.function, work, f"has joined {job} of another function")
        return receipt.is_new

    def submit(self):
        """Submit some calls and maps, collect their outcomes, and then close the connection or disappear."""
        project, function = self._some_project(), self.rng.choice(self.world.weather.functions)
        client = f"connection-{next(self._numbers)}"
        owner, _ = self._new_work(project, function, [], is_job=True, client=client)
        if (yield from self._start(owner, [])):
            yield from self._use_submissions(owner, function)
        owner.may_be_canceled = True
        if owner.is_acknowledged and self.world.chance(0.6):
            yield Message(partial(submissions.close, uid=owner.uid))
        yield 3_500  # the session of the client outlasts its messages
        yield Message(partial(submissions.expire_client, client=client))

    def _use_submissions(self, owner, function):
        submitted, position = {}, 0
        for _ in range(self.rng.randint(1, 8)):
            fields = {"items": self.rng.randint(1, 5)} if self.world.chance(0.25) else {}
            candidates = list(submitted.values())
            work, sources = self._new_work(
                owner.request.project, function, candidates, is_job=False, owner=owner, **fields
            )
            submit = partial(
                submissions.submit, uid=owner.uid, position=position, request=work.request, sources=sources
            )
            reply = yield Message(partial(with_templates, request=work.request, action=submit))
            if reply.error is None and work.uid:
                self.world.note("submitted", work)
                submitted[position] = work
            position += len(work.items)
            if fields and self.world.chance(0.5):
                self.spawn(self.rng.choice((self.recompute, self.cancel_items))())
            if submitted and self.world.chance(0.2):
                yield from self._cancel_submitted(owner, *self.rng.choice(list(submitted.items())))
            yield self.rng.choice((0, 0, 200))
            ended = [at for at, work in submitted.items() if work.outcome is not None]
            yield Message(partial(submissions.release, uid=owner.uid, acknowledged=position, positions=ended))
            submitted = {at: work for at, work in submitted.items() if at not in ended}
        yield self.rng.choice((0, 1_000))

    def _cancel_submitted(self, owner, position, work):
        work.may_be_canceled = True
        cancel = partial(submissions.cancel, uid=owner.uid, position=position, stops_running=self.world.chance(0.5))
        reply = yield Message(cancel)
        if reply.value:
            require(not any(item.fence for item in work.items), work, "has begun, but is said never to begin")
            work.is_halted = True

    # ---- what users do with jobs

    def _some_job(self, is_suitable):
        return self._some_work(lambda work: work.request.id and is_suitable(work))

    def _some_work(self, is_suitable):
        """Return a list with one of the newest suitable works, or an empty list."""
        suitable = [work for work in self.oracle.created if not work.has_left and is_suitable(work)][-3:]
        return self.rng.sample(suitable, min(1, len(suitable)))

    def _await_end(self, job):
        """Wait a while for the end of a job, so that the next request meets the chores that follow the end."""
        for _ in range(200):
            if job.outcome is None:
                yield 10

    def _some_range(self, job):
        start = self.rng.randrange(len(job.items))
        return start, self.rng.randint(start + 1, len(job.items))

    def signal(self):
        for job in self._some_job(lambda job: job.program and not job.outcome):
            yield from self.send_signal(job)

    def send_signal(self, work):
        token = f"signal-{next(self._numbers)}"
        value = token.encode()

        def on_commit(_):
            if value not in work.signals:
                work.signals.append(value)
                work.inbox.append(value)

        send = partial(workflows.send_signal, job_id=work.name, uid=0, token=token, name=SIGNAL_NAME, value=value)
        yield Message(send, on_commit)

    def cancel(self):
        for job in self._some_job(lambda job: not job.outcome):
            job.may_be_canceled = True
            force = self.world.chance(0.3)
            is_final = force or job.program is None
            cancel = partial(cancel_and_pause.cancel, job_id=job.name, force=force)
            yield Message(cancel, partial(_set_halted, job, is_final))

    def withdraw(self):
        """Start a job, and cancel it unless it has begun, which it may be doing just now."""
        function = self.rng.choice(self.world.weather.functions)
        job, sources = self._new_work(self._some_project(), function, [], is_job=True)
        if (yield from self._start(job, sources)):
            yield self.rng.choice((0, 0, 50))
            job.may_be_withdrawn = True
            yield Message(partial(cancel_and_pause.withdraw, job_id=job.name))

    def pause(self):
        for job in self._some_job(lambda job: not job.outcome and not job.may_be_canceled):
            yield self.pausing(job, is_paused=True)
            yield self.rng.randint(0, 1_500)
            yield self.pausing(job, is_paused=False)

    def pausing(self, job, *, is_paused):
        def on_commit(_):
            job.is_halted = is_paused and not job.may_be_canceled and job.owner is None  # a cleanup ends a pause

        return Message(partial(cancel_and_pause.set_paused, job_id=job.name, is_paused=is_paused), on_commit)

    def retry(self):
        for job in self._some_job(lambda job: job.outcome is None or job.outcome.code):
            yield from self._await_end(job)
            yield from self._retry(job)

    def _retry(self, job):
        job.may_be_retried = True
        ranges = [self._some_range(job)] if job.request.items and self.world.chance(0.4) else []
        job.may_be_canceled |= bool(ranges)  # the other items may have been stopped with the job
        token = f"retry-{next(self._numbers)}"
        retry = partial(manual_retries.retry, job_id=job.name, uid=0, token=token, ranges=ranges)
        if job.program is not None:
            retry = partial(_retry_workflow, job_id=job.name, token=token, keeps_version=self.world.chance(0.5))
        yield Message(retry, partial(self._count_retry, job, []))

    def unarchive(self):
        """Return a job that has not succeeded from the archive, and retry it."""
        archived = [work for work in self.oracle.created if work.uid in self.oracle.archive and work.outcome.code]
        for job in self.rng.sample(archived[-5:], min(1, len(archived))):
            ticket = (yield Message(partial(unarchiving.begin, uid=job.uid))).value
            if not ticket or job.uid not in self.oracle.archive:
                return
            for batch in unarchiving.batches_of(self.oracle.archive[job.uid]):
                if (yield Message(partial(_add_batch, ticket=ticket, batch=batch))).error is not None:
                    return
            yield from self._retry(job)

    def upgrade(self):
        yield from self.deploy()
        runs = self._some_job(_is_run_of_app)
        if self.world.weather.has_moves:  # as a rollback does
            runs = list(filter(_is_run_of_app, self.oracle.created))
        for job in runs:
            yield Message(partial(_upgrade, job_id=job.name), lambda count: self.world.counts.update(upgrades=count))

    def recompute(self):
        for job in self._some_work(lambda job: job.request.items):
            yield self.rng.choice((0, 100, 300))
            start, stop = self._some_range(job)
            job.may_be_canceled = True  # as for a retry of some items
            token = f"retry-{next(self._numbers)}" if job.request.id and self.world.chance(0.5) else ""
            recompute = partial(manual_retries.recompute, uid=job.uid, ranges=[(start, stop)], token=token)
            lost = job.items if job.request.function.endswith("gang") else job.items[start:stop]
            yield Message(recompute, partial(self._count_retry, job, lost, is_by_user=bool(token)))

    def _count_retry(self, job, lost, _, *, is_by_user=True):
        self.world.note("retries", job)
        job.is_halted, job.was_retried = False, True
        for item in job.items:
            item.failures, item.is_canceled = 0, False
            item.is_spent &= not is_by_user
        for item in lost:
            item.is_done = False

    def cancel_items(self):
        for job in self._some_work(lambda job: job.request.items and not job.outcome):
            job.may_be_canceled = True
            start, stop = self._some_range(job)
            stops_running = self.world.chance(0.5)
            cancel = partial(maps.cancel_items, uid=job.uid, start=start, stop=stop, stops_running=stops_running)
            yield Message(cancel, partial(_set_canceled, job, start, stop if stops_running else start))

    def delete(self):
        for job in self._some_job(lambda job: True):
            yield from self._await_end(job)
            yield Message(partial(archive.delete_job, job_id=job.name))

    # ---- what operators do

    def deploy(self):
        """Deploy a version, which is a rollback if the version is still stored."""
        version = self.rng.choice(list(catalog.VERSIONS))
        app = self.masters.state.apps.get(catalog.APP)
        release = Release(catalog.APP, version, token=f"deploy-{next(self._numbers)}")
        replaces = 0 if app is None else app.deploy
        is_repeat = False

        def on_commit(_):
            nonlocal is_repeat
            # A deleted app leaves nothing by which a repeat of its first deploy could be recognized.
            if not is_repeat or self.oracle.is_app_deleted:
                self.world.note("deploys", version)
                self.oracle.version, is_repeat = version, True
                self.oracle.is_app_deleted = False

        deploy = partial(app_versions.deploy, release=release, templates=catalog.VERSIONS[version], replaces=replaces)
        yield Message(deploy, on_commit)

    def delete_app(self):
        app = self.masters.state.apps.get(catalog.APP)
        if app is not None:
            delete = partial(app_versions.delete_app, name=app.name, replaces=app.deploy, force=True)
            yield Message(delete, lambda _: setattr(self.oracle, "is_app_deleted", True))
        yield self.rng.randint(0, 500)
        yield from self.deploy()

    def schedule(self):
        """Create or replace a schedule that runs every minute, and set the leader's clock so that its times come."""
        overlap = self.rng.choice(("skip", "allow", "replace"))
        timing = Timing("* * * * *", "UTC", overlap, self.rng.choice(("skip", "run-once")))
        request = CallRequest(catalog.function_in("default", "plain"), items=self.rng.choice((None, 3)))
        schedule = Schedule(overlap, timing, request, token=f"schedule-{next(self._numbers)}")
        put = partial(definitions.put_schedule, new=schedule, replaces=True)
        yield Message(partial(with_templates, request=request, action=put))
        for _ in range(3):
            yield self.rng.randint(0, 300)
            leading = self.masters.leading
            self.masters.set_clock(leading, leading.skew_ms + self.rng.choice((60_000, 60_000, -60_000)))
            if self.world.chance(0.5):
                self.spawn(self.rng.choice((self._trigger, self._backfill))(overlap))

    def _trigger(self, name):
        token = repeated_starts.Token(f"trigger-{next(self._numbers)}", 1, self.masters.state.clock.now_ms)
        yield Message(partial(due_runs.trigger, name=name, token=token))

    def _backfill(self, name):
        number, concurrency = next(self._numbers), self.rng.randint(1, 2)
        self.oracle.concurrencies[f"backfill-{number}"] = concurrency
        stops = self.world.chance(0.5)
        yield Message(partial(_backfill, name=name, number=number, concurrency=concurrency, stops_on_failure=stops))

    def set_limit(self):
        has_apis = self.world.weather.has_apis
        specs = catalog.LIMITS if has_apis else catalog.PLAIN_LIMITS
        spec = self.rng.choice([spec for spec in specs.values() if not spec.name.endswith("flows")])
        key = None
        if has_apis and spec.key and self.world.chance(0.7):
            key = self.rng.choice(catalog.CUSTOMERS)
        yield self.setting_limit(spec, self.rng.randint(0, 3), is_paused=self.world.chance(0.3), key=key)
        yield self.rng.randint(0, 2_000)
        yield self.setting_limit(spec, 0, is_paused=False, key=key)

    def setting_limit(self, spec, allowance, *, is_paused, key=None):
        """An allowance of 0 restores the declared value, or lets a key follow its limit."""
        values = {}
        if allowance and spec.rate is None:
            values["concurrency"] = allowance
        elif allowance:
            values["rate"] = Rate(allowance, catalog.RATE_WINDOW_MS)

        def on_commit(_):
            subject, paused = spec.name, self.oracle.paused_limits
            if key is not None:
                subject, paused = (spec.name, key), self.oracle.waits.paused_keys
            self.oracle.allowances[subject] = allowance
            if is_paused:
                paused.add(subject)
            else:
                paused.discard(subject)
                del self.oracle.waits.until_ms[spec.name, key or ""]

        project = spec.name.partition(":")[0]
        action = partial(limits.set_limit, project=project, limit_id=spec.name, is_paused=is_paused, reset=True)
        return Message(partial(action, key=key, **values), on_commit)

    def set_quota(self):
        name = self._some_project()
        quotas = {"slots_max": 2, "tasks_max": 10, "jobs_max": 5, "weight": 3, "memory_bytes_max": 40_000}
        chosen = {quota: value for quota, value in quotas.items() if self.world.chance(0.3)}
        self.oracle.has_limited_memory |= "memory_bytes_max" in chosen
        yield setting_project(Project(name, **chosen))
        yield self.rng.randint(0, 3_000)
        yield setting_project(Project(name))

    def drain(self):
        name = self.rng.choice(list(catalog.MACHINES))
        drain = partial(executors.drain, name=name, deadline_ms=self.rng.choice((None, 0, 100)))
        yield Message(drain, lambda _: self.oracle.drained.add(name))
        yield self.rng.randint(0, 2_000)
        yield self.undraining(name)

    def undraining(self, name):
        return Message(partial(executors.undrain, name=name), lambda _: self.oracle.drained.discard(name))


def setting_project(project):
    return Message(partial(projects.set_project, project=project))


def _start_and_check_join(state, request, token, sources):
    """A job may begin or be canceled right after it was joined, so only the action itself can tell."""
    earlier = state.receipts.get(token.client)
    before = duplicates_of(state, request)
    last = jobs_with_key(state, request)[-1:] if request.unique else []
    if_exists = if_exists_of(request)
    receipt = jobs.start(state, request, token, sources)
    if receipt is not earlier and if_exists is None:
        equal = [job.uid for job in last if job.request.arguments == request.arguments and not is_given_up(job)]
        require(equal == ([] if receipt.is_new else [receipt.uid]), request.id, f"has got {receipt} behind {last}")
    for old in before:
        job = state.calls[old.uid]
        if job.request.arguments != old.request.arguments:
            require(receipt is not earlier and not old.attempt, request.id, f"has changed the arguments of {old}")
            require(job.start_at_ms == old.start_at_ms, request.id, f"has postponed {old}")
    if receipt is not earlier and not receipt.is_new:
        job = state.calls[receipt.uid]
        require(
            job_state(state, job) in ("waiting", "running", "retrying", "pausing", "paused"),
            request.id,
            f"has joined {job}",
        )
        require(
            if_exists != "replace" and not (if_exists == "queue" and job.attempt), request.id, f"has joined {job}"
        )
        if if_exists == "queue":
            last = [one for one in duplicates_of(state, request) if not is_given_up(one)][-1]
            require(last.request.arguments == request.arguments, request.id, "has lost the newest arguments")
    return receipt


def _backfill(state, name, number, **options):
    """Each backfill has its own day, and passes its token to its runs as the name of their user."""
    if name in state.backfills and int(state.backfills[name].token) > number:
        return  # a schedule recognizes only the repeats of its newest backfill
    day = date(2000, 1, 1) + timedelta(number)
    schedule = definitions.find_schedule(state, name)
    times = backfills.select(schedule, f"{day}T00:00", f"{day}T00:02", (), state.clock.wall_ms)
    backfills.start(state, name, str(number), times, by=f"backfill-{number}", **options)


def _add_batch(state, ticket, batch):
    try:
        unarchiving.add_batch(state, ticket, batch)
    except Unavailable as error:  # a repeat with the same ticket could never succeed
        raise FailedPrecondition(str(error)) from error


def _retry_workflow(state, job_id, token, keeps_version):
    how = WorkflowRetry(keeps_version=keeps_version)
    (move,) = workflow_retries.plan(state, find_job(state, job_id), how)
    manual_retries.retry(state, job_id, 0, token, how=replace(how, checked=move.digest))


def _is_run_of_app(work):
    return work.request.function == "app/flow" and not work.owner and not work.outcome


def _upgrade(state, job_id):
    moves = list(upgrading.plan(state, find_job(state, job_id)))
    for move in moves:
        upgrading.upgrade(state, move.job.request.id, move.job.uid, move.digest)
    return len(moves)


def _set_canceled(job, start, stop, reached):
    for item in job.items[start : min(stop, reached)]:
        item.is_canceled = True


def _set_halted(job, is_halted, _):
    job.is_halted = is_halted and job.outcome is None
