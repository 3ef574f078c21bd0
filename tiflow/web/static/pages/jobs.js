// Find a job, see which ones are stuck, and act on several.
import { html } from "../vendor/preact.js";
import { caller, get, hasRole, useData } from "../api.js";
import { Chips, Field, Pager, Select, unseen } from "../controls.js";
import { absolute, capital, now, plural, sum } from "../format.js";
import { Orders, noSelection } from "../job/actions.js";
import { countIn, here, setQuery, withQuery } from "../route.js";
import { Empty, Heading, Note, Table, loaded } from "../ui.js";
import { JOB_COLUMNS, NoJobs } from "./overview.js";

const ROWS = 50;
const REQUESTS_MAX = 10; // per page; each looks at 1,000 jobs
const STATES = new Map(
  Object.entries({
    running: ["running", "pausing", "canceling"],
    waiting: ["waiting"],
    paused: ["paused"],
    failed: ["failed"],
    canceled: ["canceled"],
    succeeded: ["succeeded"],
  }),
);
const HOURS = { "Last hour": 1, "Last 24 hours": 24, "Last 7 days": 168 };

function useJobs({ state, page, q, project, type, label, schedule, since, until, ...more }) {
  const times = { submitted_after_ms: since, submitted_before_ms: until };
  const filters = { q, project, type, label, schedule, function: more.function, ...times };
  const path = withQuery("jobs", { ...filters, state: STATES.get(state), page_size: ROWS });
  return useData(withQuery(path, { page_token: page }), {
    everyMs: 2000,
    keeps: true,
    async read(response) {
      let list = await response.json();
      for (let count = 1; count < REQUESTS_MAX && list.next_page_token && list.jobs.length < ROWS; count++) {
        const more = await get(withQuery(path, { page_token: list.next_page_token }));
        list = { ...more, jobs: [...list.jobs, ...more.jobs] };
      }
      return list;
    },
  });
}

const ScheduleFilter = ({ name }) =>
  html`<a class="button" href=${here({ schedule: "", page: "" })}>Runs of ${name.slice(0, 24)} ×</a>`;

function Filters({ query, list }) {
  const projects = useData("projects").data?.projects.map((one) => [one.name]) ?? [];
  const isFiltered = ["q", "function", "label", "project", "type", "since", "schedule"].some((name) => query[name]);
  // the counts are of all jobs, so they do not apply to a filtered list; those of projects lack the ended jobs
  const hasCounts = list && !isFiltered && !caller.value?.projects.length;
  const count = (states) => (hasCounts ? sum(states, (state) => list.counts[state]) : null);
  const chips = [
    ["", "All", count([...STATES.values()].flat())],
    ...[...STATES].map(([key, states]) => [key, capital(key), count(states)]),
  ];
  const types = new Set(["command", "python", "calls", "notification", ...(list?.jobs ?? []).map((job) => job.type)]);
  const minuteMs = now.peek() - (now.peek() % 60000);
  const times = new Map(Object.entries(HOURS).map(([text, hours]) => [`${minuteMs - hours * 3600000}`, text]));
  if (query.since) times.set(query.since, `Since ${absolute(countIn(query.since, minuteMs))}`);
  return html`<div class="toolbar"><${Chips} name="state" label="State" options=${chips} /></div>
    <div class="toolbar">
      <${Field} name="q" label="Filter by id" />
      <${Field} name="function" label="Function" />
      <${Field} name="label" label="Label, as key=value" pattern=".+=.*" />
      ${
        projects.length > 1 &&
        html`<${Select} name="project" label="Project" options=${[["", "Any project"], ...projects]} />`
      }
      <${Select} name="type" label="Type" options=${[["", "Any type"], ...[...types].map((one) => [one])]} />
      <${Select} name="since" label="Submitted" options=${[["", "Any time"], ...times]} />
      ${query.schedule && html`<${ScheduleFilter} name=${query.schedule} />`}
    </div>`;
}

const NoMatch = ({ hasOlder }) =>
  html`<${Empty} title=${hasOlder ? "No matches yet; older jobs have not been searched" : "No matching jobs"}>
    <a href="#/jobs">Clear the filters</a>
  <//>`;

const SelectionBar = ({ jobs, query }) =>
  html`<div class="selection">
    <b>${jobs.length} selected</b>
    ${query.until && html`<span class="muted">New jobs are hidden</span>`}
    <${Orders} jobs=${jobs} isList />
    <a class="button" href=${here(noSelection(query))}>Clear</a>
  </div>`;

const describeCount = ({ jobs, total }) =>
  total > jobs.length ? `${jobs.length} of ${plural(total, "job")}` : plural(jobs.length, "job");

function List({ query, list }) {
  const ids = query.selected?.split(" ") ?? [];
  const selected = list.jobs.filter((job) => ids.includes(job.id));
  const select = (jobs) => {
    // new jobs would move the rows under the pointer
    const until = jobs.length ? (query.until ?? Math.max(...list.jobs.map((job) => job.submitted_at_ms)) + 1) : "";
    setQuery({ selected: jobs.map((job) => job.id).join(" "), until: query.page ? query.until : until });
  };
  const box = (label, jobs) => {
    const checked = jobs.every((job) => selected.includes(job));
    const onChange = () => select([...selected.filter((job) => !jobs.includes(job)), ...(checked ? [] : jobs)]);
    return html`<label>
      <input type="checkbox" checked=${checked} onChange=${onChange} />${unseen(`Select ${label}`)}
    </label>`;
  };
  const boxes = [box("all on this page", list.jobs), "check", (job) => box(job.id, [job])];
  const columns = hasRole("submitter") ? [boxes, ...JOB_COLUMNS] : JOB_COLUMNS;
  const table = html`<${Table} label="Jobs" columns=${columns} rows=${list.jobs} id=${(job) => job.uid} />`;
  return html`<${Note}>${capital(list.warning)}<//>
    ${list.jobs.length ? table : html`<${NoMatch} hasOlder=${Boolean(list.next_page_token)} />`}
    <${Pager} next=${list.next_page_token} nextText="Older">${describeCount(list)}<//>
    ${(selected.length > 0 || query.until) && html`<${SelectionBar} jobs=${selected} query=${query} />`}`;
}

export default function Jobs({ query }) {
  const answer = useJobs(query);
  const state = STATES.get(query.state)?.join(",");
  return html`<${Heading} title="Jobs" command="tiflow job list${state ? ` --state ${state}` : ""}" />
    <${Filters} query=${query} list=${answer.data} />
    ${loaded(answer, (list) => {
      const hasJobs = list.jobs.length > 0 || sum(Object.values(list.counts)) > 0;
      return hasJobs ? html`<${List} query=${query} list=${list} />` : html`<${NoJobs} />`;
    })}`;
}
