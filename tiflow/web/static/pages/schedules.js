// When do schedules run next, and how did their last runs end?
import { html } from "../vendor/preact.js";
import { pathOf, send, useData } from "../api.js";
import { Action, confirm } from "../confirm.js";
import { Field, paged } from "../controls.js";
import { absolute, capital, now, plural } from "../format.js";
import { href } from "../route.js";
import { inZone } from "../schedule/grid.js";
import { Preview, whyOff, whyRunsWait } from "../schedule/preview.js";
import { Empty, Heading, Name, State, Time, loaded } from "../ui.js";

const DAY_MS = 86400000;
const TIMES_MAX = 100;
const ORDERS = {
  trigger: "This starts one run. It waits for earlier runs, unless the schedule allows runs to overlap.",
  pause: "Scheduled times get no run until the schedule is resumed. You can backfill them later.",
  resume: "The times that were missed get no run, unless you backfill them.",
};

/** Say what a schedule does after a pause or a resume. */
function effectOf(schedule) {
  const { paused, next_at_ms, timezone, backfill, runs } = schedule;
  const left = backfill?.next_at_ms && plural(backfill.total - backfill.started, "run");
  const unfinished = runs.filter((run) => !run.ended_at_ms).length;
  const sentences = [
    next_at_ms && `The next run is due at ${inZone(next_at_ms, timezone)}.`,
    left && (backfill.held ? `The backfill is held, with ${left} left.` : `The backfill continues with ${left}.`),
    paused && unfinished > 0 && `This does not stop the ${plural(unfinished, "unfinished run")}.`,
    paused && !unfinished && "No run is in progress.",
    !paused && (whyOff(schedule) || whyRunsWait(schedule)),
  ];
  return sentences.filter(Boolean).join(" ");
}

function order(verb, schedule) {
  const { name } = schedule;
  const path = pathOf("schedules", name, verb);
  const waits = schedule.held_by && html`<p><b>${whyRunsWait(schedule)}</b></p>`;
  confirm({
    title: `${capital(verb)} ${name}?`,
    text: ORDERS[verb],
    verb: `${capital(verb)} schedule`,
    form: () => (verb === "trigger" ? waits : html`<${Preview} path=${path} describe=${effectOf} />`),
    async run(_, key) {
      const answer = await send("POST", path, {}, key);
      return verb === "trigger" ? `Started ${answer.id}` : `${capital(verb)}d ${name}. ${effectOf(answer)}`;
    },
  });
}

function Ticks({ name, next_at_ms }) {
  const isSoon = next_at_ms && next_at_ms < now.peek() + DAY_MS;
  const answer = useData(isSoon && `${pathOf("schedules", name)}?times=${TIMES_MAX}`, { everyMs: 60000 });
  const all = answer.data?.times_ms ?? [];
  const times = all.filter((ms) => ms >= next_at_ms && ms < now.peek() + DAY_MS);
  const hasMore = all.length === TIMES_MAX && all.at(-1) === times.at(-1);
  const at = (ms) => ({ left: `${(100 * Math.max(0, ms - now.peek())) / DAY_MS}%` });
  const label = `${hasMore ? "At least " : ""}${plural(times.length, "run")} in the next 24 hours`;
  return html`<div class="ticks" role="img" aria-label=${label}>
    <div>
      ${times.map((ms) => html`<i style=${at(ms)} title=${absolute(ms)} />`)}
      ${hasMore && html`<span style=${at(times.at(-1))}>and more</span>`}
    </div>
    <p><span>now</span><span>+12 h</span><span>+24 h</span></p>
  </div>`;
}

const LastRun = ({ last }) =>
  html`<p class="muted">Last run${last && html` <${Time} ms=${last.submitted_at_ms} />`}</p>
    ${last ? html`<a href=${href("jobs", last.id)}><${State} of=${last.state} /></a>` : "None yet"}`;

export const HELD = "The others wait until the schedule is resumed.";

const Backfill = ({ started, total, error, held }) =>
  html`<p><${State} of=${held ? "paused" : "running"}>
    Backfill: ${started} of ${plural(total, "run")} started. ${held ? HELD : capital(error)}
  <//></p>`;

export const Orders = (one) =>
  ["trigger", one.paused ? "resume" : "pause"].map((verb) => {
    const role = verb === "trigger" && one.app ? "caller" : "submitter";
    return html`<${Action} needs=${role} text=${capital(verb)} of=${one.name} onClick=${() => order(verb, one)} />`;
  });

function Schedule(one) {
  const [last] = one.runs;
  return html`<li>
    <div>
      <${Name} href=${href("schedules", one.name)} text=${one.name} />
      <p class="muted"><code>${one.cron}</code> · ${one.timezone}</p>
      ${one.function && !one.app && html`<p class="muted"><code>${one.function}</code></p>`}
    </div>
    <${Ticks} key="${one.cron}${one.timezone}" ...${one} />
    <div>
      <p class="muted">Next run</p>
      ${
        one.paused || one.held_by || one.off
          ? html`<${State} of="paused">${one.off && !one.paused ? "Off" : "Paused"}<//>`
          : html`<${Time} ms=${one.next_at_ms} />`
      }
    </div>
    <div><${LastRun} last=${last} /></div>
    <div class="actions"><${Orders} ...${one} /></div>
    ${one.held_by && html`<p><${State} of="paused">${whyRunsWait(one)}<//></p>`}
    ${one.off && html`<p><${State} of="paused">${whyOff(one)}<//></p>`}
    ${one.backfill?.state === "running" && html`<${Backfill} ...${one.backfill} />`}
    ${one.note && one.outcome !== "started" && html`<p><${State} of="degraded">${capital(one.note)}<//></p>`}
  </li>`;
}

const NoSchedules = () =>
  html`<${Empty} title="There are no schedules"
      command="tiflow deploy job.toml --id nightly --cron '30 2 * * *'">
    A schedule runs a workflow or a job file at fixed times.
  <//>`;

const NoMatch = () => html`<${Empty} title="No matching schedules"><a href="#/schedules">Clear the filter</a><//>`;

function List({ schedules, query }) {
  if (!schedules.length) return html`<${NoSchedules} />`;
  const shown = schedules.filter((one) => one.name.includes(query.q ?? ""));
  const list = (rows) =>
    html`<ul class="card schedules">${rows.map((one) => html`<${Schedule} key=${one.name} ...${one} />`)}</ul>`;
  return html`<div class="toolbar"><${Field} name="q" label="Filter by name" /></div>
    ${shown.length ? paged(shown, list) : html`<${NoMatch} />`}`;
}

export default function Schedules({ query }) {
  const answer = useData("schedules", { everyMs: 3000 });
  return html`<${Heading} title="Schedules" command="tiflow schedule list" />
    ${loaded(answer, ({ schedules }) => html`<${List} schedules=${schedules} query=${query} />`)}`;
}
