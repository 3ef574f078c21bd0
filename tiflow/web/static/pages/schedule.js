// One schedule: when does it run, and how did each step of its runs end?
import { html } from "../vendor/preact.js";
import { pathOf, useData } from "../api.js";
import { capital, duration } from "../format.js";
import { here, href, withQuery } from "../route.js";
import { BackfillAction, BackfillProgress } from "../schedule/backfill.js";
import { Chosen } from "../schedule/cell.js";
import { Grid, inZone } from "../schedule/grid.js";
import { Empty, Heading, Note, Section, Stat, State, Time, loaded, useStyle } from "../ui.js";
import { Orders } from "./schedules.js";

const OVERLAP = { skip: "one run at a time", allow: "runs may overlap", replace: "a run cancels the previous one" };

const Byline = ({ cron, timezone, overlap, app, function: called, project }) =>
  html`<p class="byline">
    <code>${cron}</code><span>${timezone}</span><span>${OVERLAP[overlap]}</span>
    ${app && html`<span>calls <a href=${href("functions", called)}>${called}</a></span>`}
    ${!app && called && html`<code>${called}</code>`}
    <span>project ${project}</span>
  </p>`;

function Stats({ schedule: { paused, times_ms, timezone }, columns }) {
  const [next, ...later] = times_ms.slice(0, 3);
  const count = (state) => columns.filter((one) => one.state === state).length;
  const succeeded = columns.filter((one) => one.state === "succeeded" && one.ended_at_ms);
  const took = succeeded.map((one) => one.ended_at_ms - one.submitted_at_ms).sort((a, b) => a - b);
  const missing = count("missing");
  return html`<dl class="card stats">
    <${Stat} label="Next run" value=${paused ? "Paused" : html`<${Time} ms=${next} />`}>
      ${next && inZone(next, timezone)}
    <//>
    <${Stat} label="Then" value=${html`<${Time} ms=${later[0]} />`}>
      ${later.map((ms) => html`<div>${inZone(ms, timezone)}</div>`)}
    <//>
    <${Stat} label="Succeeded" value="${count("succeeded")} of ${columns.length}">
      ${count("failed")} failed${missing > 0 && `, ${missing} without a run`}
    <//>
    <${Stat} label="Took, median" value=${took.length ? duration(took[took.length >> 1]) : "–"}>
      ${took.length > 0 && `at most ${duration(took.at(-1))} for a success`}
    <//>
  </dl>`;
}

function Runs({ schedule, grid, query }) {
  const page = (before, text) => html`<a class="tag" href=${here({ before, at: "", row: "" })}>${text}</a> `;
  const links = html`${grid.next_before_ms && page(grid.next_before_ms, "Older")}${query.before && page("", "Latest")}
    <a class="tag" href=${href("jobs", "", { schedule: schedule.name })}>As a list</a>`;
  const column = grid.columns.find((one) => `${one.at_ms}` === query.at);
  const empty = html`<${Empty} title="There are no runs yet">Trigger one, or start a backfill for past times.<//>`;
  return html`<${Section} title="Runs" aside=${links}>
      ${grid.columns.length ? html`<${Grid} grid=${grid} column=${column} row=${query.row ?? ""} />` : empty}
      <${Note}>${grid.has_more_rows && `Only ${grid.rows.length} names of steps are shown, with failures first.`}<//>
    <//>
    ${column && html`<${Chosen} schedule=${schedule} column=${column} row=${query.row ?? ""} />`}`;
}

function Body({ schedule, query }) {
  const path = withQuery(pathOf("schedules", schedule.name, "grid"), { before_ms: query.before });
  const answer = useData(path, { topics: ["revision"], everyMs: 3000, keeps: true });
  const hasNote = schedule.note && schedule.outcome !== "started";
  const notification = schedule.follow_up && html` <a href=${href("jobs", schedule.follow_up)}>Its on-failure</a>`;
  return html`<${Byline} ...${schedule} />
    ${hasNote && html`<p><${State} of="degraded">${capital(schedule.note)}.${notification}<//></p>`}
    <${Stats} schedule=${schedule} columns=${answer.data?.columns ?? []} />
    ${schedule.backfill && html`<${BackfillProgress} schedule=${schedule} />`}
    ${loaded(answer, (grid) => html`<${Runs} schedule=${schedule} grid=${grid} query=${query} />`)}`;
}

export default function Schedule({ name, query }) {
  const isStyled = useStyle("schedule");
  const answer = useData(`${pathOf("schedules", name)}?times=3`, { topics: ["revision"], everyMs: 60000 });
  const schedule = answer.data;
  const state = schedule && (schedule.paused ? "paused" : "active");
  return html`<${Heading} title=${name} parent="schedules" state=${state}
      command=${schedule && `tiflow schedule get ${schedule.name}`}>
      ${schedule && html`<${Orders} ...${schedule} /><${BackfillAction} schedule=${schedule} />`}
    <//>
    ${loaded(isStyled ? answer : {}, () => html`<${Body} schedule=${schedule} query=${query} />`)}`;
}
