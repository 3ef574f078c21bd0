// Is the cluster healthy, is work going through, and what needs attention?
import { html, useEffect } from "../vendor/preact.js";
import { overview, pathOf, useData } from "../api.js";
import { duration, number, percent, plural, sum, timeOfDay } from "../format.js";
import { href } from "../route.js";
import { Bar, Empty, Heading, Icon, Name, Note, Progress, Section, Stat, State, Table, Time, Took, countsOf, isLongRunning, loaded, shortReason } from "../ui.js";

function Problem({ kind, name, state, reason, at_ms }) {
  const hasErrors = state.startsWith("fail");
  const error = useData(hasErrors && pathOf("jobs", name, "errors"), state === "failing" ? { everyMs: 5000 } : {}).data?.errors[0];
  const target = href(`${kind}s`, name, { tab: hasErrors ? "errors" : "" });
  return html`<li>
    <${State} of=${state} /><${Name} href=${target} text=${name} />
    <p>${kind === "executor" && "Executor: "}${state === "waiting" && !reason.startsWith("main:") && `${reason.split(":")[0]}: `}${shortReason(reason)}${error && !reason.includes(error.example) && html`; ${number(error.count)} × <code title=${error.example}>${error.message}</code>`}</p>
    <span class="muted">${at_ms && html`<${Time} ms=${at_ms} />`}</span>
    <a href=${target}>${hasErrors ? "Errors" : kind === "job" ? "Explain" : "Inspect"}<${Icon} name="next" /></a>
  </li>`;
}

/** A link to all that have a problem of this state. */
function More({ state }) {
  const page = state === "gone" || state === "unhealthy" ? "executors" : "jobs";
  return html` <a class="tag" href=${href(page, "", { state: state === "failing" ? "running" : state })}>More ${state} ${page}</a>`;
}

function Chart({ from_ms, period_ms, succeeded, failed }) {
  const peak = Math.max(...succeeded.map((count, at) => count + failed[at]));
  const summary = peak ? `Peak ${number(peak / (period_ms / 1000))} per second` : "No tasks have ended";
  const part = (tone, count) => count > 0 && html`<i class=${tone} style=${{ height: `${(100 * count) / peak}%` }} />`;
  return html`<div class="chart" role="img" aria-label="${summary} in the last 15 minutes">
    <div>
      ${succeeded.map((count, at) => html`<span class=${count === null ? "unknown" : ""} title="${timeOfDay(from_ms + at * period_ms)}: ${number(count)} succeeded, ${number(failed[at])} failed">
        ${part("bad", failed[at])}${part("ok", count)}
      </span>`)}
    </div>
    <p><span>15 min ago</span><span>${summary}</span><span>now</span></p>
  </div>`;
}

function Work({ throughput, now_ms, tasks_waiting, jobs }) {
  const { succeeded, failed, period_ms, wait_p95_ms } = throughput;
  const ended = sum(succeeded) + sum(failed);
  const recent = succeeded.at(-2) === null || !overview.state.value.leader ? null : sum([...succeeded.slice(-2), ...failed.slice(-2)]);
  return html`<div class="card">
    <dl class="stats">
      <${Stat} label="Tasks per second" value=${number(recent && (1000 * recent) / (period_ms + (now_ms % period_ms)))}>${plural(jobs.Running ?? 0, "job")} running<//>
      <${Stat} label="Tasks waiting" value=${number(tasks_waiting)}>${plural(jobs.Created ?? 0, "job")} not started<//>
      <${Stat} label="Wait, p95" value=${ended || wait_p95_ms !== null ? duration(wait_p95_ms) : "–"}>under this leader<//>
      <${Stat} label="Attempts failed" value=${ended ? percent(sum(failed), ended) : "–"}>${number(sum(failed))} of ${number(ended)}<//>
    </dl>
    <${Chart} ...${throughput} />
  </div>`;
}

function Capacity({ slots, executors, raft: { masters } }) {
  const total = sum(Object.values(slots));
  const leader = masters.find((one) => one.is_leader);
  const others = Object.entries(executors).filter(([state, count]) => count && state !== "alive");
  const lag = Math.max(0, ...(leader?.peers ?? []).filter((peer) => peer.connected).map((peer) => peer.lag));
  return html`<dl class="card stats capacity">
    <${Stat} label="Slots in use" value="${number(slots.used)} of ${number(total)}"><${Bar} parts=${{ run: slots.used, off: slots.drained }} total=${total} /><//>
    <${Stat} label="Executors" value=${html`<a href="#/executors">${number(executors.alive)} alive</a>`}>
      ${others.map(([state, count]) => `${number(count)} ${state}`).join(" · ") || "none draining or gone"}
    <//>
    <${Stat} label="Masters" value=${html`<a href="#/masters">${sum(masters, (one) => +!one.error)} of ${masters.length}</a>`}>
      ${leader ? `leader ${leader.name} · term ${leader.term} · lag ${number(lag)}` : "no leader"}
    <//>
  </dl>`;
}

export const JOB_COLUMNS = [
  ["Job", "", (job) => html`<${Name} href=${href("jobs", job.id)} text=${job.id} />`],
  ["State", "w3 shape", (job) => html`<${State} of=${job.state} />`],
  ["Progress", "w4 progress", (job) => (isLongRunning(job) || job.type === "pool" ? html`<span class="muted">${countsOf(job).running} running</span>` : html`<${Progress} of=${countsOf(job)} />`)],
  ["Submitted", "w2 number muted wide", (job) => html`<${Time} ms=${job.submitted_at_ms} />`],
  ["Took", "w2 number muted wide", (job) => html`<${Took} job=${job} />`],
];

export const NoJobs = () =>
  html`<${Empty} title="Run your first job" command=${`curl ${new URL("api/v1/jobs", location.href)} --json '{"argv": ["sleep", "1"], "count": 50}'`}>
    Paste this into a terminal and watch this page, or use <code>tiflow job run FILE</code>.<br />
    A pool of the Python client is listed only while it is open.
  <//>`;

export const NoExecutors = ({ masters }) =>
  html`<${Empty} title="No executor can run tasks" command="tiflow executor --join ${masters.map((one) => one.address).join()}">
    Start one on each machine that should do work.
  <//>`;

export default function Overview() {
  useEffect(() => {
    overview.topics = ["revision"];
    if (overview.state.peek().data) overview.loadIn();
    return () => (overview.topics = []);
  }, []);
  return html`<${Heading} title="Overview" command="tiflow cluster status" />
    ${loaded(overview.state.value, (data) => html`
      ${!data.executors.alive && html`<${NoExecutors} masters=${data.raft.masters} />`}
      ${data.newest_jobs.length || data.problems.length ? html`<${Section} title="Needs you" aside=${data.more.map((state) => html`<${More} state=${state} />`)}>
        ${data.problems.length
          ? html`<ul class="card problems">${data.problems.map((one) => html`<${Problem} key="${one.state}/${one.name}/${one.at_ms}" ...${one} />`)}</ul>`
          : !data.warning && html`<p class="card padded"><${State} of="healthy">No job or executor needs attention.<//></p>`}
        <${Note}>${data.warning && `This may be incomplete: ${data.warning}.`}<//>
      <//>` : html`<${NoJobs} />`}
      <div class="split">
        <${Section} title="Work" aside="Last 15 minutes"><${Work} ...${data} /><//>
        <${Section} title="Capacity"><${Capacity} ...${data} /><//>
      </div>
      ${data.newest_jobs.length > 0 && html`<${Section} title="Newest jobs" aside=${html`<a href="#/jobs">All ${number(sum(Object.values(data.jobs)))}</a>`}>
        <${Table} label="Newest jobs" columns=${JOB_COLUMNS} rows=${data.newest_jobs} id=${(job) => job.uid} />
      <//>`}
    `)}`;
}
