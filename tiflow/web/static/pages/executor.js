// One executor: its load, its tasks and its own log.
import { html } from "../vendor/preact.js";
import { hasRole, pathOf, send, useData } from "../api.js";
import { Action, confirm } from "../confirm.js";
import { Pager } from "../controls.js";
import { absolute, bytes, capital, duration, number, plural } from "../format.js";
import { href, taskHref, withQuery } from "../route.js";
import { Output, Terminal } from "../terminal.js";
import { Command, Empty, Heading, Icon, Name, Stat, State, Table, Time, loaded } from "../ui.js";
import { labelsOf, stateOf, usedSlots } from "./executors.js";

const RESOURCE_NAMES = new Map([
  ["cpu", "CPU cores"],
  ["gpu", "GPUs"],
]);

function amount(resource, value) {
  if (resource === "memory") return bytes(value);
  return number(resource === "cpu" || resource === "gpu" ? value / 1000 : value);
}

const drain = ({ name, running }) =>
  confirm({
    title: `Drain ${name}?`,
    text:
      `It gets no new tasks, even after a restart. It has ${plural(running, "task")}. ` +
      "Tasks run to their end, or are stopped at the deadline and start elsewhere.",
    verb: "Drain executor",
    stops: ({ seconds }) => (seconds ? running : 0),
    fields: [{ label: "Deadline in seconds (optional)", name: "seconds", type: "number", min: 0 }],
    async run({ seconds }) {
      await send("POST", pathOf("executors", name, "drain"), { deadline_ms: seconds ? 1000 * seconds : null });
      return `Draining ${name}`;
    },
  });

const undrain = ({ name, slots }) =>
  confirm({
    title: `Undrain ${name}?`,
    text: `Tasks are placed on its ${plural(slots, "slot")} again.`,
    verb: "Undrain executor",
    async run() {
      await send("POST", pathOf("executors", name, "undrain"));
      return `${name} is schedulable again`;
    },
  });

const nameCell = ({ job_id, group, index }) =>
  html`<${Name} href=${taskHref(job_id, group, index)} text="${job_id}/${group}/${index}" />`;

function TaskTable({ tasks }) {
  if (!tasks.length) return html`<${Empty} title="No tasks are placed here" />`;
  const columns = [
    ["Task", "", nameCell],
    ["State", "w3", (task) => html`<${State} of=${task.state} />`],
    ["Attempt", "w2 number wide", (task) => task.attempt],
    ["Placed", "w3 number muted wide", (task) => html`<${Time} ms=${task.placed_at_ms} />`],
  ];
  const idOf = (task) => `${task.placement}/${task.index}`;
  return html`<${Table} label="Tasks" columns=${columns} rows=${tasks} id=${idOf} />`;
}

function Tasks({ name, query }) {
  const path = withQuery(pathOf("executors", name, "tasks"), { page_size: 50, page_token: query.page });
  const answer = useData(path, { topics: ["revision"] });
  return loaded(
    answer,
    (page) => html`<${TaskTable} tasks=${page.tasks} /><${Pager} next=${page.next_page_token} />`,
  );
}

function Log({ name }) {
  const answer = useData(pathOf("executors", name, "log"), {
    everyMs: 3000,
    read: async (response) => ({ text: await response.text() }),
  });
  return loaded(answer, ({ text }) => html`<${Terminal}><${Output} text=${text} /><//>`);
}

function troubleOf({ state, failure, gone_at_ms, trouble, drain_left_ms }) {
  if (state === "gone") {
    const cause = failure && `: ${failure}`;
    return `Gone since ${absolute(gone_at_ms)}${cause}. Its logs can be read when it is started again.`;
  }
  if (trouble) return trouble;
  return drain_left_ms > 0 && `Running tasks are moved in ${duration(drain_left_ms)}.`;
}

function Details({ one, query }) {
  const isGone = one.state === "gone";
  const trouble = troubleOf(one);
  const resourceStat = ([resource, total]) =>
    html`<${Stat} label=${RESOURCE_NAMES.get(resource) ?? capital(resource)} value=${amount(resource, total)}>
      ${amount(resource, one.requested[resource] ?? 0)} requested
    <//>`;
  const tabLink = (tab) =>
    html`<a href=${href("executors", one.name, { tab })} aria-current=${tab === (query.tab ?? "") && "page"}>
      ${capital(tab || "tasks")}
    </a>`;
  return html`<p class="byline">
      <span>${one.address}</span>
      <span>version ${one.version}</span>
      <span>registered ${absolute(one.registered_at_ms)}</span>
      ${labelsOf(one).map((label) => html`<a class="tag" href=${href("executors", "", { q: label })}>${label}</a>`)}
    </p>
    ${trouble && html`<div class="banner warn"><${Icon} name="warn" /><p>${capital(trouble)}</p></div>`}
    <dl class="card stats">
      <${Stat} label="Slots in use" value="${usedSlots(one)} of ${one.slots}">
        ${plural(one.running - usedSlots(one), "task")} queued here
      <//>
      ${Object.entries(one.capacity).map(resourceStat)}
      <${Stat} label="Data" value=${isGone ? "–" : bytes(one.data_bytes)}>of jobs and clients<//>
      <${Stat} label="Attempts failed" value=${number(one.failed_last_hour)}>in the last hour<//>
      <${Stat} label="Lease" value=${isGone ? "–" : duration(one.lease_age_ms)}>since its renewal<//>
    </dl>
    <nav class="tabs" aria-label="Executor">
      ${(hasRole("admin") ? ["", "log"] : [""]).map(tabLink)}
      <${Command} text="tiflow executor list" />
    </nav>
    <${query.tab === "log" ? Log : Tasks} name=${one.name} query=${query} />`;
}

export default function Executor({ name, query }) {
  const answer = useData(pathOf("executors", name), { topics: ["revision"], everyMs: 3000 });
  const one = answer.data;
  const toggleDrain = () => (one.drain ? undrain(one) : drain(one));
  return html`<${Heading} parent="executors" title=${name} state=${one && stateOf(one)}>
      ${one && html`<${Action} needs="operator" text=${one.drain ? "Undrain" : "Drain"} onClick=${toggleDrain} />`}
    <//>
    ${loaded(answer, () => html`<${Details} one=${one} query=${query} />`)}`;
}
