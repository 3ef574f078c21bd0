"""Mutation tests: each mutant changes one place of `tiflow.sched`, and at least one test must fail.

Run by hand: `python tests/unit/mutants.py [--machine] [WORD …]`, which takes about an hour. `--machine` runs only the
hypothesis test of the state machine; words select the mutants whose text contains one of them. Add a mutant for each
new handler.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from importlib.util import cache_from_source
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = tuple(
    f"tests/unit/sched/test_{name}.py"
    for name in (
        "archived_jobs",
        "follow_ups",
        "format",
        "stories",
        "state",
        "executors",
        "life_cycle",
        "framework",
        "dependencies",
        "retry",
        "schedules",
        "projects",
        "pools",
        "gangs",
        "plan",
        "parking",
        "candidates",
        "machine",
    )
)

#: file in tiflow/sched, old text, new text. The first occurrence is replaced.
MUTANTS: tuple[tuple[str, str, str], ...] = (
    # fencing
    ("apply/tasks.py", "or placement.executor != command.executor", "or False"),
    ("apply/tasks.py", "or placement.incarnation != command.incarnation", "or False"),
    ("apply/tasks.py", "and executor.incarnation == place.incarnation", ""),
    ("apply/tasks.py", "executor.alive\n        and", "True\n        and"),
    ("apply/executors.py", "or executor.incarnation != command.incarnation", ""),
    ("apply/executors.py", "        _lose_all(draft, old, REPLACED)\n", "        pass\n"),
    ("apply/executors.py", "old.alive and old.boot_id", "old.boot_id"),
    ("apply/executors.py", "and old.boot_id == command.boot_id", ""),
    ("apply/executors.py", "if holder not in (None, command.uid):", "if False:"),
    # placement
    ("apply/tasks.py", "if taken > room_max(state, executor):", "if False:"),
    ("apply/tasks.py", "running.get(executor.uid, state.active(executor.uid))", "state.active(executor.uid)"),
    (
        "apply/tasks.py",
        "running.get(executor.uid, state.active(executor.uid))",
        "running.get(executor.uid, state.running(executor.uid))",
    ),
    ("apply/tasks.py", "placement.blocked & ~bits)", "placement.blocked)"),
    ("apply/tasks.py", "    return bits & placement.left\n", "    return bits\n"),
    ("state/commit.py", "resources, change - blocked)", "resources, change)"),
    ("apply/tasks.py", "place.attempt == 1 and place.start >= cursor:", "place.attempt == 1 and not group.steps:"),
    ("apply/tasks.py", "        if place.stop > group.count:", "        if False:"),
    ("apply/tasks.py", "if not left or (passed and not buckets):", "if not left:"),
    ("apply/tasks.py", "if not left or (passed and not buckets):", "if passed and not buckets:"),
    ("apply/tasks.py", "left &= ~(gone >> (place.start - cursor))", "left &= ~gone"),
    ("apply/tasks.py", "or retry.attempt != place.attempt", ""),
    ("apply/tasks.py", "or retry.due_at_ms > draft.state.now_ms", ""),
    ("apply/tasks.py", "if not has_same_history(retry, taken[0]) or (retry.is_alone and place.worker):", "if False:"),
    ("apply/tasks.py", "if position > place.stop:", "if False:"),
    ("apply/tasks.py", "or not group.waiting or not _takes", "or not _takes"),
    ("apply/tasks.py", "or group.held or", "or"),
    # projects
    ("plan/planner.py", "            self._stop_backlogs(priority)\n", ""),
    (
        "plan/planner.py",
        "weights = [self._state.project(name).weight for name in names]",
        "weights = [1 for _ in names]",
    ),
    ("plan/planner.py", "if at >= priority]", "]"),
    ("plan/planner.py", "active / (1 + self._depth(uid, group.name))", "active"),
    ("plan/planner.py", "max(1, self._slots // jobs) - job_tasks.running", "10_000"),
    ("plan/planner.py", "self._rotate_projects(sorted(by_project)) if", "sorted(by_project) if"),
    ("plan/planner.py", "min(share, self._quota(name))", "share"),
    ("apply/tasks.py", "if free[project] < slots or", "if False or"),
    ("state/quota.py", "jobs_max < jobs + need.jobs", "jobs_max < jobs"),
    ("state/quota.py", "< usage.waiting + need.tasks", "< need.tasks"),
    ("apply/projects.py", "if live := state.usage_of(name).jobs:", "if False:"),
    ("apply/jobs.py", "    check_job_fits(state,", "    (lambda *_: None)(state,"),
    ("state/commit.py", "job, _is_active(job) - _is_active(old)", "job, not old"),
    # the total size of specs
    ("apply/jobs.py", "len(spec.groups) + spec_bytes", "len(spec.groups)"),
    ("apply/pools.py", "    check_quota(state,", "    (lambda *_: None)(state,"),
    ("apply/pools.py", "spec_bytes - dropped_bytes", "spec_bytes"),
    ("apply/schedules.py", "    check_quota(state,", "    (lambda *_: None)(state,"),
    (
        "state/commit.py",
        "self.steps.remove(job.uid) - quota.job_bytes(self.jobs[job.id])",
        "self.steps.remove(job.uid)",
    ),
    ("state/commit.py", "quota.job_bytes(job) - quota.job_bytes(old)", "0"),
    ("state/quota.py", "max(7 * eighth - others_bytes, eighth // projects)", "7 * eighth - others_bytes"),
    # schedules
    ("apply/schedules.py", "schedule.uid != command.uid or", ""),
    ("apply/schedules.py", "schedule.paused or not schedule.next_at_ms", "not schedule.next_at_ms"),
    ("apply/schedules.py", "or not schedule.next_at_ms:", ":"),
    ("apply/schedules.py", "command.due_at_ms != schedule.next_at_ms or", ""),
    ("apply/schedules.py", "<= command.at_ms <= state.wall_ms", "<= command.at_ms"),
    ("apply/schedules.py", "if 0 < command.next_at_ms <= command.at_ms:", "if False:"),
    ("apply/schedules.py", "if live and", "if"),
    ("apply/schedules.py", "    if len(live) >= draft.state.bounds.schedule_runs_max:", "    if False:"),
    ("apply/schedules.py", 'if schedule.overlap == "replace":', "if False:"),
    ("apply/schedules.py", "        next_at_ms=first_unhandled(schedule, command.next_at_ms),\n", ""),
    ("apply/schedules.py", "if isinstance(job, Job) and job.uid == state.revision:", "if isinstance(job, Job):"),
    ("apply/schedules.py", "and known.token == command.token:", "and True:"),
    ("apply/schedules.py", "if schedule.paused is not command.paused:", "if True:"),
    ("state/commit.py", "and not schedule.paused else None", "else None"),
    ("state/commit.py", "del self.fires[bisect_left(self.fires, time)]", "pass"),
    # retries of jobs
    ("apply/rerun_job.py", "if job.retry_token == command.token:", "if False:"),
    ("apply/rerun_job.py", "group.attempts + 1, now_ms", "2, now_ms"),
    ("apply/rerun_job.py", "ended.failed & ~again, rest", "ended.failed, rest"),
    ("apply/rerun_job.py", "held=bool(group_spec(job, group).after)", "held=False"),
    ("apply/rerun_job.py", "failed_before=failed", "failed_before=0"),
    ("apply/rerun_job.py", "again &= ~ended.revoked", "pass"),
    ("apply/rerun_job.py", "if job.spec.framework and any(", "if False and any("),
    ("apply/rerun_job.py", "if job.spec.framework and command.group:", "if False:"),
    ("apply/rerun_job.py", "due_at_ms=due_at_ms, failures=0", "due_at_ms=due_at_ms"),
    ("apply/rerun_job.py", "chosen &= _bits(ranges, retry.index)", "pass"),
    ("apply/rerun_job.py", "    check_may_run_again(state, job)\n", ""),
    ("apply/dependencies.py", "skipped = not group.cursor and bool(", "skipped = bool("),
    # dependencies between groups
    ("apply/dependencies.py", "if group.held and not _not_ended", "if not _not_ended"),
    ("apply/dependencies.py", "if group.held and not group.closed", "if group.held"),
    ("apply/dependencies.py", " if after.on == on]", "]"),
    ("apply/dependencies.py", "if groups[name].was_skipped:", "if False:"),
    ("apply/follow_ups.py", " or (job.follow_up and job.follow_up.cause == status)", ""),
    ("apply/follow_ups.py", " or (earlier is not None and not earlier.ended_at_ms)", ""),
    ("apply/follow_ups.py", "max(draft.revision, state.revision)", "state.revision"),
    ("apply/follow_ups.py", ") in state.jobs or id in", ") in"),
    ("apply/rerun_job.py", 'replace(job.follow_up, cause="")', "job.follow_up"),
    ("apply/dependencies.py", "was_skipped=skipped", "was_skipped=False"),
    ("apply/dependencies.py", "by_name[group.name] = replace", "_ = replace"),
    ("apply/settle.py", "    if not job.closed:\n        _update", "    if True:\n        _update"),
    ("state/model.py", "held=bool(group.after)", "held=False"),
    ("state/commit.py", "and not group.held and not", "and not"),
    ("query/tasks.py", "rest = TaskState.SKIPPED", "rest = TaskState.CANCELED"),
    (
        "apply/tasks.py",
        "if not job.started_at_ms or job.queue_deadline_at_ms or job.version != version:",
        "if False:",
    ),
    ("apply/tasks.py", "<= state.bounds.placement_tasks_max", "<= 10 * state.bounds.placement_tasks_max"),
    # events
    ("apply/tasks.py", "min(group.cpu_us + event.cpu_us, AMOUNT_MAX)", "event.cpu_us"),
    ("apply/tasks.py", "most = max(group.memory_bytes, event.memory_bytes)", "most = event.memory_bytes"),
    ("apply/tasks.py", "bits = named & placement.left", "bits = named"),
    ("apply/tasks.py", "or (event.results and not whole)", ""),
    ("apply/tasks.py", "not placement.start <= event.start", "not True"),
    ("apply/tasks.py", "event.stop <= placement.stop", "True"),
    ("apply/tasks.py", "started=placement.started & left", "started=placement.started"),
    ("apply/tasks.py", "and bits & ~placement.started", "and bits"),
    ("apply/tasks.py", "placement.started | bits", "bits"),
    ("apply/tasks.py", "failures = 1 if healthy else placement.failures + 1", "failures = 1"),
    ("apply/tasks.py", "failures = 1 if healthy else placement.failures + 1", "failures = placement.failures + 1"),
    ("apply/tasks.py", "* 1_000 <= event.run_ms", "* 1_000 < event.run_ms"),
    ("apply/tasks.py", "if group.closed or not spec", "if not spec"),
    ("apply/tasks.py", "if event.final:", "if False:"),
    ("apply/tasks.py", "event.exit_code not in spec.retry.retry_on", "False"),
    ("apply/tasks.py", " and bool(spec.retry.retry_on)", ""),
    ("apply/tasks.py", "allows_retry(failures)", "allows_retry(failures - 1)"),
    ("apply/tasks.py", "if job.paused or job.uid in", "if job.uid in"),
    ("apply/tasks.py", ", queue_deadline_at_ms=0", ""),
    ("apply/tasks.py", "    if not group.closed:\n        job = draft", "    if True:\n        job = draft"),
    ("apply/tasks.py", "start, placement.attempt + 1, due_at_ms", "start, placement.attempt, due_at_ms"),
    (
        "apply/tasks.py",
        "draft.state.now_ms + wait_ms, failures, placement.lost_on",
        "draft.state.now_ms + wait_ms, failures, 0",
    ),
    (
        "apply/tasks.py",
        "draft.state.now_ms, failures, placement.lost_on)",
        "draft.state.now_ms, 0, placement.lost_on)",
    ),
    ("apply/tasks.py", "        yield chunk + 1, high", "        yield chunk, high"),
    ("apply/tasks.py", "succeeded=ended.succeeded | mask)", "succeeded=mask)"),
    ("apply/tasks.py", "failed=ended.failed | mask)", "failed=mask)"),
    ("apply/tasks.py", "error = error[: bounds.error_chars_max]", "pass"),
    ("apply/tasks.py", "if group.failed >= bounds.errors_whole_max:", "if False:"),
    ("apply/tasks.py", "draft.touched[placement.uid] = None", "pass"),
    # losses and backoff
    ("apply/tasks.py", "if healthy else (*placement.lost_on, placement.executor)", ""),
    ("apply/tasks.py", "(placement.executor,) if healthy else (*placement.lost_on", "(*placement.lost_on"),
    ("apply/tasks.py", ".placed_at_ms >= bounds.lost_reset_ms", ".placed_at_ms > bounds.lost_reset_ms"),
    ("apply/tasks.py", "healthy = placement.uid in state.framework and", "healthy ="),
    (
        "state/bounds.py",
        " >= self.lost_executors_max or len(lost_on) >= self.losses_max",
        " >= self.lost_executors_max",
    ),
    ("state/bounds.py", "len(set(lost_on)) >= self.lost_executors_max or ", ""),
    ("apply/tasks.py", "    if group.closed or not bits:\n        return\n    if not again", "    if not again"),
    ("apply/tasks.py", "return 0 if healthy else placement.failures", "return 0"),
    ("apply/tasks.py", "return 0 if healthy else placement.failures", "return placement.failures"),
    ("apply/tasks.py", "not (often and retry.attempts != 0)", "not often"),
    ("apply/tasks.py", "    while bounds.lost_too_often(lost_on):\n        lost_on = lost_on[1:]\n", ""),
    ("plan/lost_tasks.py", "if retry.due_at_ms > self._now_ms:", "if False:"),
    (
        "plan/lost_tasks.py",
        "retry.lost_on if self._has_another(demand.constraint, retry.lost_on) else ()",
        "retry.lost_on",
    ),
    ("plan/lost_tasks.py", "self._with_suspects if retry.suspect else None", "None"),
    ("plan/candidates.py", "            self.suspects[executor.uid] = None\n", "            pass\n"),
    ("plan/candidates.py", "return more if self.suspects is None else min(more, 1)", "return more"),
    ("apply/executor_exclusion.py", "if not suspects or (only_here and others):", "if True:"),
    ("apply/executor_exclusion.py", "if not suspects or (only_here and others):", "if not suspects:"),
    (
        "apply/executor_exclusion.py",
        "if found is None or draft.state.are_forgotten(found):",
        "if found is None:",
    ),
    ("apply/executor_exclusion.py", "sum(_has_successes(draft, job) for job in jobs)", "len(jobs)"),
    ("apply/executor_exclusion.py", "excluded_until_ms=0, jobs=()", "jobs=()"),
    ("apply/executors.py", "    if not command.goodbye:\n", "    if True:\n"),
    ("state/commit.py", "            _remove(self.lost, key, index)\n", "            pass\n"),
    ("apply/tasks.py", "% 1_001", "% 1"),
    # jobs
    ("apply/jobs.py", "and existing.token == token:", "and existing.spec == spec:"),
    ("apply/jobs.py", "if state.now_ms - token_at_ms > bounds.submit_window_ms:", "if False:"),
    (
        "apply/jobs.py",
        "if not (job.closed or job.cancel_order) and job_state(job, draft.state.groups_of(job)) not in JOB_TERMINAL:",
        "if True:",
    ),
    (
        "apply/jobs.py",
        "if not (job.closed or job.cancel_order) and job_state(job, draft.state.groups_of(job)) not in JOB_TERMINAL:",
        "if not (job.closed or job.cancel_order):",
    ),
    (
        "apply/jobs.py",
        "        _set_paused(draft, job, command.reason, paused=True)\n",
        "        draft.jobs[job.id] = replace(job, paused=True)\n",
    ),
    (
        "apply/jobs.py",
        "        _set_paused(draft, job, command.reason, paused=False)\n",
        "        draft.jobs[job.id] = replace(job, paused=False)\n",
    ),
    ("apply/jobs.py", "if 0 < job.deadline_at_ms <= now_ms:", "if 0 < job.deadline_at_ms:"),
    ("apply/jobs.py", "if 0 < job.deadline_at_ms <= now_ms:", "if 0 < job.deadline_at_ms < now_ms:"),
    ("apply/jobs.py", "elif 0 < job.queue_deadline_at_ms <= now_ms:", "elif job.queue_deadline_at_ms <= now_ms:"),
    ("apply/settle.py", "failed >= job.spec.max_failures", "failed > job.spec.max_failures"),
    ("apply/settle.py", "and not job.closed:\n        tasks =", "and True:\n        tasks ="),
    ("apply/settle.py", "            paused=False,\n", ""),
    ("apply/settle.py", "            deadline_at_ms=0,\n", ""),
    ("apply/jobs.py", "replace(job, paused=False, deadline_at_ms=0, queue_deadline_at_ms=0)", "job"),
    (
        "apply/jobs.py",
        "    draft.retries = {key: retry for key, retry in draft.retries.items() if key[0] != job.uid}\n",
        "",
    ),
    ("apply/settle.py", "        draft.jobs.setdefault(job.id, job)", "        pass"),
    ("apply/jobs.py", "        draft.closed.append(key)\n", ""),
    ("apply/jobs.py", "    draft.touched[job.uid] = None\n", ""),
    ("apply/jobs.py", "if status not in JOB_TERMINAL:", "if False:"),
    ("apply/jobs.py", "if command.uid in draft.state.deleted:", "if False:"),
    ("apply/jobs.py", "or uid not in (0, job.uid)", ""),
    ("apply/jobs.py", "if rerun & bit:", "if False:"),
    ("apply/jobs.py", " and (command.is_retry or not job.ended_at_ms)", ""),
    ("apply/jobs.py", "return not job.closed and (command", "return (command"),
    ("apply/jobs.py", "and executor.incarnation == row.incarnation", ""),
    ("apply/jobs.py", "row.attempt + 1", "row.attempt"),
    ("apply/jobs.py", "replace(job, ended_at_ms=0)", "job"),
    ("apply/jobs.py", "(one.rerun_bits | bits) &", "bits &"),
    (
        "apply/settle.py",
        "not any(group.running or group.waiting for group in groups):",
        "not any(g.waiting for g in groups):",
    ),
    # state
    ("state/commit.py", "self.jobs.pop(job.id, None)  # moves it to the end", "self.jobs.get(job.id)"),
    ("state/commit.py", " and not self.jobs[self.job_ids[group.uid]].paused", ""),
    ("state/commit.py", "                self.closing.pop(row.uid, None)\n", "                pass\n"),
    ("state/commit.py", "            if uid in self.of_job:", "            if True:"),
    ("state/commit.py", "            self._set_alarm(retry.due_at_ms)\n", ""),
    (
        "state/commit.py",
        "            self.alarm_set.discard(heappop(self.alarms))\n",
        "            heappop(self.alarms)\n",
    ),
    ("state/commit.py", "        self._index_job(old, -1)\n", ""),
    ("plan/duties.py", "between((), (now_ms + 1,))", "between((), (now_ms,))"),
    ("plan/duties.py", "beyond.append(heap[i])", "pass"),
    ("state/commit.py", "            self.due.pop(key, None)\n", ""),
    ("state/commit.py", "while not _valid(rows, heap[0]):", "while False:"),
    ("state/commit.py", "        Values.__init__(self, *values_of(draft))\n", ""),
    ("state/commit.py", "self.dead.pop(old.uid, None)", "pass"),
    ("state/commit.py", "if old is not None and self.names.get(old.name) == old.uid:", "if False:"),
    ("state/commit.py", "if executor.alive:\n                self.names", "if True:\n                self.names"),
    ("state/commit.py", "insort(queue, group.uid)", "queue.append(group.uid)"),
    ("apply/submissions.py", "number < known.number", "False"),
    ("apply/submissions.py", "token_at_ms < state.submissions_from_ms", "False"),
    ("apply/archiving/unarchive.py", "if uid in state.deleted:", "if False:"),
    ("apply/archiving/unarchive.py", "len(earlier) != command.part", "False"),
    ("state/result_table.py", "self._count -= packed.failed", "pass"),
    ("state/result_table.py", "if packed.failed:\n        return rows", "if True:\n        return rows"),
    ("state/commit.py", "self.results.drop(uid, names)", "0"),
    ("state/commit.py", "        self.deleted[uid] = Deleted", "        Deleted"),
    ("state/tables.py", "changed[stop].mod_revision == changed[stop - 1].mod_revision", "False"),
    ("state/commit.py", "if len(self.dead) > self.bounds.executors_dead_max:", "if False:"),
    # the machine and its snapshots
    ("apply/machine.py", "state.now_ms = max(state.now_ms, decoded.at_ms)", "state.now_ms = decoded.at_ms"),
    ("apply/machine.py", "        settle(draft)\n", ""),
    ("apply/machine.py", "    except (MemoryError, RecursionError):\n        raise", "    except ():\n        raise"),
    ("state/snapshot.py", "_values(state.jobs)", "state.jobs.values()"),
    ("state/snapshot.py", "table.size) for name, table in PLAIN_TABLES.items()", "table.size) for name, table in ()"),
    ("state/schema.py", "row is None or self.newest_last", "row is None"),
    ("state/schema.py", "if has_revision else row", "if False else row"),
    ("state/snapshot.py", "    state.rebuild_indexes()\n", ""),
    ("state/snapshot.py", '= ("left", "started", "revoked", "blocked", "preempted")', '= ("left", "started")'),
    # the plan
    (
        "plan/candidates.py",
        "or not executor.alive or executor.name in state.drains",
        "or executor.name in state.drains",
    ),
    ("plan/candidates.py", "or not executor.alive or executor.name in state.drains", "or not executor.alive"),
    ("plan/candidates.py", "min(share, demand.allowed_on(room.executor, most))", "min(share, UNLIMITED)"),
    ("plan/candidates.py", "self.per_executor.get(executor.uid, 0) + count", "count"),
    ("plan/candidates.py", "return (slots or _LAST, free, i)", "return (slots or 1, free, i)"),
    ("plan/candidates.py", "if got < wanted:", "if True:"),
    ("plan/candidates.py", "if not heap and needs and", "if False and"),
    ("plan/candidates.py", "needs.get(resource, 0) >= need", "needs.get(resource, 0) <= need"),
    ("plan/candidates.py", "per_zone.get(zone, 0) for", "0 for"),
    # resources
    ("apply/tasks.py", "if room.addable(tuple(spec.resources.items())) < count:", "if False:"),
    ("apply/tasks.py", "self._room(executor).take(count, tuple(spec.resources.items()))", "pass"),
    ("apply/tasks.py", "held[executor.uid] = held.get(executor.uid, 0) + count", "pass"),
    ("apply/tasks.py", "self._tasks_by_executor(group).get(executor.uid, 0) + count <= most", "count <= most"),
    ("apply/tasks.py", "and executor.name not in state.drains", ""),
    ("state/room.py", "slots * need <= capacity", "slots * need < capacity"),
    (
        "state/room.py",
        "needed_at_once(smaller, slots - count) <= capacity",
        "needed_at_once(smaller, slots - count) < capacity",
    ),
    (
        "state/room.py",
        "unless_given = UNLIMITED if resource in UNLIMITED_UNLESS_GIVEN else 0",
        "unless_given = UNLIMITED",
    ),
    ("state/commit.py", "load[amount] = load.get(amount, 0) + change", "load[amount] = load.get(amount, 0) + 1"),
    # drains
    ("apply/executors.py", "min(deadlines, default=0)", "max(deadlines, default=0)"),
    ("apply/executors.py", "draft.drains[command.name] = None", "pass"),
    ("plan/duties.py", "0 < drain.deadline_at_ms <= now_ms", "drain.deadline_at_ms <= now_ms"),
    (
        "plan/duties.py",
        "[*alarms, *deadlines[:1], *drains]",
        "[*alarms, *deadlines[:1]]",
    ),
    # explanations
    ("plan/explain.py", "if not passes(executor)}", "if passes(executor)}"),
    ("plan/explain.py", "executor.name not in state.drains", "True"),
    ("plan/runs.py", "if due_at_ms > now_ms:", "if False:"),
    ("state/room.py", "min(target, room_max(state, executor)) - running", "min(target, room_max(state, executor))"),
    ("plan/runs.py", "stop == retry.index and has_same_history(pending, retry)", "stop == retry.index"),
    ("plan/planner.py", "for priority in sorted(queues, reverse=True)", "for priority in sorted(queues)"),
    (
        "plan/candidates.py",
        "min(_slots_or_backlog(top, pack), share_max, left)",
        "min(max(1, -top[1]), share_max, left)",
    ),
    ("plan/planner.py", "share = max(1, left // self._count)", "share = left"),
    (
        "plan/planner.py",
        "    if ends[-1] <= min(budget, PLACES_MAX) and not _any_in_progress(state, lists):\n",
        "    if True:\n",
    ),
    ("plan/runs.py", "min(count, state.bounds.placement_tasks_max)", "count"),
    # views
    ("query/tasks.py", "waits = placement.left & ~placement.started", "waits = placement.left"),
    ("query/tasks.py", "job.result_rows), limit))", "job.result_rows), None))"),
    ("query/tasks.py", "if ended.revoked & bit:", "if False:"),
    # pools
    ("apply/pools.py", "if command.number <= job.added:", "if command.number == job.added:"),
    ("apply/pools.py", "if number != job.added + 1:", "if False:"),
    ("apply/pools.py", "    if not job.takes_groups:\n        status", "    if False:\n        status"),
    ("apply/pools.py", "group.spec is None or group.running or group.waiting", "group.spec is None or group.waiting"),
    ("apply/pools.py", "group.spec is None or group.running or group.waiting", "group.spec is None or group.running"),
    ("apply/pools.py", "dropped_failed=job.dropped_failed + group.failed", "dropped_failed=job.dropped_failed"),
    ("apply/pools.py", "if (job.uid, command.group.name) in draft.state.groups:", "if False:"),
    ("apply/pools.py", "if len(existing) + groups > bounds.pool_groups_max:", "if False:"),
    ("apply/pools.py", "if job.added_bytes + spec_bytes > bounds.pool_bytes_max:", "if False:"),
    ("apply/pools.py", "job.added_bytes - group.spec_bytes", "job.added_bytes"),
    ("apply/pools.py", "job is None or job.closed or job_state", "job is None or job_state"),
    ("apply/pools.py", "        draft.touched[job.uid] = None\n", ""),
    ("apply/pools.py", "if group.closed or start >= stop:", "if start >= stop:"),
    ("apply/pools.py", "    draft.touched[group.uid] = None\n", ""),
    ("apply/pools.py", "        draft.retries[(*key, retry.index)] = None\n", ""),
    ("apply/pools.py", "((retry.index, first), (last, retry.stop))", "((retry.index, retry.stop),)"),
    ("apply/tasks.py", "gone = 0 if succeeded else bits & placement.revoked", "gone = bits & placement.revoked"),
    ("apply/tasks.py", "revoked=placement.revoked & left", "revoked=placement.revoked"),
    ("apply/tasks.py", "    return group, bits & ~gone\n", "    return group, bits\n"),
    ("apply/jobs.py", "if not command.missing and (alive or kept.url or kept.is_blob):", "if alive or kept.url:"),
    ("apply/jobs.py", "(alive or kept.url or kept.is_blob):", "alive:"),
    ("apply/settle.py", "    return job.dropped_failed + sum", "    return sum"),
    ("apply/settle.py", "if not job.takes_groups and not any", "if not any"),
    ("plan/duties.py", "and not job.closed and not job.ended_at_ms", ""),
    # framework jobs
    ("apply/members.py", "if running == [attempt]:", "if running:"),
    ("apply/members.py", "if running == [attempt]:", "if True:"),
    ("apply/members.py", "if running and running[0] > attempt:", "if running:"),
    ("apply/members.py", "if row.group == MASTER_GROUP]", "]"),
    ("apply/members.py", "    if not job.takes_groups:\n", "    if False:\n"),
    ("apply/members.py", "if command.number < settled:", "if False:"),
    ("apply/members.py", "if command.number < settled:", "if command.number <= settled:"),
    ("apply/members.py", "if job.asked_attempt == inner.attempt else 0", ""),
    ("apply/members.py", "replace(known.spec, retry=spec.retry) != spec", "known.spec != spec"),
    ("apply/members.py", "replace(known.spec, retry=spec.retry) != spec", "False"),
    ("apply/admission.py", "if group.name == MASTER_GROUP:", "if False:"),
    ("apply/admission.py", "and work.type == master.type", ""),
    ("apply/admission.py", "and work.kind and", "and"),
    ("apply/members.py", "if command.group == MASTER_GROUP:", "if False:"),
    ("apply/members.py", "command.start, command.stop, force=True)", "command.start, command.stop, force=False)"),
    ("apply/members.py", "    if command.forget:\n", "    if True:\n"),
    ("apply/members.py", "draft.jobs[job.id] = dropped", "pass"),
    ("apply/members.py", "due_at_ms=due_at_ms, failures=0", "failures=0"),
    ("apply/members.py", "or key in draft.dropped", ""),
    ("apply/members.py", "    if master.succeeded:\n", "    if False:\n"),
    ("apply/members.py", "    elif master.failed:\n", "    elif False:\n"),
    ("apply/members.py", "job = replace(job, done=True, sealed=True)", "job = replace(job, sealed=True)"),
    ("apply/members.py", "    close_job(draft, job)\n", "    draft.jobs[job.id] = job\n"),
    ("apply/members.py", "and row.group == MASTER_GROUP)", ")"),
    ("apply/settle.py", "        job = end_with_master(draft, job)\n", "        end_with_master(draft, job)\n"),
    ("state/model.py", " or bool(self.failure) or self.done", " or bool(self.failure)"),
    (
        "state/model.py",
        "return JobState.RUNNING if sums.running else JobState.SUCCEEDED",
        "return JobState.SUCCEEDED",
    ),
    ("apply/jobs.py", "    if job.spec.framework:\n", "    if False:\n"),
    ("apply/pools.py", "    if job.spec.framework:\n", "    if False:\n"),
    ("apply/admission.py", "if isinstance(command.group.work, Framework):", "if False:"),
    ("apply/pools.py", "group = draft.group((job.uid, name))", "group = draft.state.groups.get((job.uid, name))"),
    ("state/draft.py", "        if not self.dropped:\n", "        if True:\n"),
    ("state/commit.py", "            self.framework.pop(job.uid, None)\n", ""),
    ("state/commit.py", "        elif job.spec.framework and job.uid not in self.framework:", "        elif False:"),
    ("state/commit.py", "job.spec.framework and not job.ended_at_ms", "job.spec.framework"),
    (
        "state/commit.py",
        "in_order = [self.jobs[job_id] for job_id in self.job_ids.values()]",
        "in_order = self.jobs.values()",
    ),
    # compatibility with older masters
    ("../spec/record.py", "        if value == default:\n", "        if False:\n"),
    ("../spec/record.py", "        elif holds_records:\n", "        elif False:\n"),
    ("../spec/record.py", "value in since.values", "True"),
    ("../spec/record.py", "    if kind.since > format:\n", "    if False:\n"),
    # callers of commands
    ("apply/job_events.py", "_caller(command)[: bounds.event_by_chars_max]", "_caller(command)"),
    ("apply/job_events.py", "type(command) is FireSchedule or ", ""),
    ("plan/duties.py", "if late or row.uid in state.framework", "if late"),
    ("plan/duties.py", "if late or row.uid in state.framework", ""),
    ("../spec/validate.py", "    _check_framework(spec)\n", ""),
    ("../spec/validate.py", "or master.count != 1 or", "or"),
    ("../spec/validate.py", "or master.name != MASTER_GROUP or", "or"),
    ("../spec/validate.py", "if not spec.open or spec.client_ttl_ms:", "if spec.client_ttl_ms:"),
    ("../spec/validate.py", "elif bool(group.items) != bool(work.kind):", "elif False:"),
    ("plan/candidates.py", "if uid in state.framework or (uid, group) in limited or", "if"),
    # gangs
    ("apply/gangs/starts.py", "command = replace(command, places=places)", "pass"),
    ("apply/gangs/starts.py", "if placement.start == 0:", "if True:"),
    ("apply/gangs/ends.py", "min(round.ends, key=_precedence)", "max(round.ends, key=_precedence)"),
    ("apply/gangs/ends.py", "        return 0\n", "        return 3\n"),
    ("apply/gangs/ends.py", "        return 2\n", "        return 3\n"),
    ("apply/gangs/ends.py", "        return 5\n", "        return 4\n"),
    ("apply/gangs/ends.py", "failures=round.failures,", ""),
    ("apply/gangs/ends.py", "lost_on=round.lost_on,", ""),
    ("apply/tasks.py", "taken > executor.slots and state.spec_of(group).gang", "False"),
    # no backlog behind long tasks
    ("plan/candidates.py", "room.hold((placement.left & ~placement.blocked).bit_count())", "pass"),
    ("plan/candidates.py", "                room.hold(share)\n", "                pass\n"),
    ("plan/candidates.py", "count -= room.backlog_slots", "count -= room.executor.slots"),
    ("plan/planner.py", "            hold_slots(self._state, self._rooms, self._depth)\n", "            pass\n"),
    ("plan/explain.py", "        hold_slots(state, rooms.values(), depth)\n", "        pass\n"),
    (
        "state/room.py",
        "self.backlog_slots - count if self.backlog_slots > count else 0",
        "self.backlog_slots - count",
    ),
)


def main(arguments: list[str]) -> int:
    tests = list(TESTS[-1:] if "--machine" in arguments else TESTS)
    words = [argument for argument in arguments if not argument.startswith("--")]
    survivors = 0
    with tempfile.TemporaryDirectory() as directory:
        tree = Path(directory)
        for name in ("tiflow", "tests", "docs"):
            shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", tree)
        if not _passes(tree, tests):
            print("the tests fail without a mutant")
            return 2
        for mutant in MUTANTS:
            if words and not any(word in " ".join(mutant) for word in words):
                continue
            survived = _survives(tree, mutant, tests)
            survivors += survived
            file, old, new = mutant
            print(f"{'SURVIVED' if survived else 'caught':9} {file}: {old.strip()!r} -> {new.strip()!r}", flush=True)
    print(f"{survivors} survived")
    return min(survivors, 1)


def _survives(tree: Path, mutant: tuple[str, str, str], tests: list[str]) -> bool:
    file, old, new = mutant
    path = tree / "tiflow" / "sched" / file
    original = path.read_text()
    assert old in original, f"{file} does not contain {old!r}"
    _write(path, original.replace(old, new, 1))
    try:
        return _passes(tree, tests)
    finally:
        _write(path, original)


def _write(path: Path, text: str) -> None:
    path.write_text(text)
    Path(cache_from_source(str(path))).unlink(missing_ok=True)  # its size and time may match the new text


def _passes(tree: Path, tests: list[str]) -> bool:
    """Run the tests. A file that fails moves to the front of `tests`, because it may catch the next mutant, too."""
    environment = {**os.environ, "TIFLOW_HYPOTHESIS_NO_SHRINK": "1", "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-m", "pytest", "-x", "-q", "--tb=no", "-p", "no:cacheprovider", *tests]
    try:
        done = subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True, timeout=300)
    except subprocess.TimeoutExpired:
        return False
    failed = re.findall(r"^FAILED (\S+?)::", done.stdout, re.MULTILINE)
    tests.sort(key=lambda file: file not in failed or file == TESTS[-1])  # the last file is slow
    return done.returncode == 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
