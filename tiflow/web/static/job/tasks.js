// The tasks of a group, as a grid and as a table.
import { html, useRef } from "../vendor/preact.js";
import { pathOf, untilEnd, useData } from "../api.js";
import { Chips, Pager, Select } from "../controls.js";
import { capital, duration } from "../format.js";
import { countIn, href, taskHref, withQuery } from "../route.js";
import { Empty, Name, State, Table, loaded } from "../ui.js";
import { Grid } from "./grid.js";

const USUAL_STATES = ["failed", "running", "waiting", "succeeded"];
const RARE_STATES = ["canceled", "skipped"]; // offered only if there are such tasks

export const executorLink = (name) =>
  name ? html`<a class="quiet" href=${href("executors", name)}>${name}</a>` : "–";

/** Return the group in the URL, or the one that was most interesting when the view was opened. */
export function useGroup(job, query) {
  const first = useRef();
  const groups = job.groups.filter((one) => one.total);
  const named = (name) => groups.find((one) => one.name === name);
  const usual =
    named(first.current) ?? groups.find((one) => one.failed) ?? groups.find((one) => one.running) ?? groups[0];
  first.current = usual?.name;
  return named(query.group) ?? usual;
}

export const GroupSelect = ({ job, group }) =>
  job.groups.length > 1 &&
  html`<${Select} name="group" label="Group" value=${group.name} also=${{ from: "", to: "", task: "", attempt: "" }}
    options=${job.groups.filter((one) => one.total).map((one) => [one.name])} />`;

export const NoTasks = ({ job }) =>
  html`<${Empty} title="There are no tasks to show">
    ${job.type === "calls" && "Successful calls are counted, but not listed after their results are read."}
  <//>`;

const tookCell = ({ duration_ms, missing }) =>
  duration_ms !== null || missing ? html`<span title=${missing}>${duration(duration_ms)}</span>` : "–";
const textCell = (text, classes = "") => html`<code class=${classes} title=${text}>${text}</code>`;
const outcomeCell = ({ state, result, reason }) => textCell(result || reason, state === "failed" ? "error" : "muted");

function TaskTable({ job, tasks }) {
  if (!tasks.length) return html`<${Empty} title="No matching tasks">Choose another state, or zoom out.<//>`;
  const nameCell = ({ group, index }) =>
    html`<${Name} href=${taskHref(job.id, group, index)} text="${group}/${index}" />`;
  const columns = [
    ["Task", tasks[0].group.length > 6 ? "w4" : "w3", nameCell],
    ["State", "w3 shape", (task) => html`<${State} of=${task.state} />`],
    ...(tasks.some((task) => task.item) ? [["Arguments", "", (task) => textCell(task.item)]] : []),
    ...(tasks.some((task) => task.result || task.reason) ? [["Result or reason", "wide", outcomeCell]] : []),
    ["Took", "w2 number wide", tookCell],
    ["Executor", "w3 wide", (task) => executorLink(task.executor)],
    ["Attempt", "w2 number wide", (task) => task.attempt || "–"],
  ];
  return html`<${Table} label="Tasks" columns=${columns} rows=${tasks} id=${(task) => task.index} />`;
}

export function Tasks({ job, query }) {
  const group = useGroup(job, query);
  const filter = group && {
    group: group.name,
    state: query.state === "running" ? ["placed", "running"] : query.state,
    start: countIn(query.from, group.total - 1),
    page_size: 50,
    page_token: query.page,
  };
  const answer = useData(group && withQuery(pathOf("jobs", job.id, "tasks"), filter), {
    ...untilEnd(job, 2000),
    keeps: true,
  });
  if (!group) return html`<${NoTasks} job=${job} />`;
  const states = [...USUAL_STATES, ...RARE_STATES.filter((state) => group[state])];
  const chips = states.map((state) => [state, capital(state), group[state]]);
  const showPage = (page) =>
    html`<${TaskTable} job=${job} tasks=${page.tasks} /><${Pager} next=${page.next_page_token} />`;
  return html`<div class="toolbar">
      <${GroupSelect} job=${job} group=${group} />
      <${Chips} name="state" label="State" options=${[["", "All", group.total], ...chips]} />
    </div>
    <${Grid} key=${group.name} job=${job} group=${group} query=${query} />
    ${loaded(answer, showPage)}`;
}
