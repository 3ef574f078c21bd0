// Which executors are full, unhealthy, gone, or on an old version?
import { html } from "../vendor/preact.js";
import { get, overview, useData } from "../api.js";
import { Chips, Field, Select, paged } from "../controls.js";
import { capital, number, plural } from "../format.js";
import { href, withQuery } from "../route.js";
import { Empty, Heading, Meter, Name, Note, State, Table, loaded, toneOf } from "../ui.js";
import { NoExecutors } from "./overview.js";

const PATH = "executors?page_size=1000";
const SQUARES_FROM = 8; // fewer executors are easier to read in the table
const ORDER = ["unhealthy", "draining", "alive", "drained", "gone"];
const LETTERS = { unhealthy: "!", draining: "D", drained: "D", gone: "×" };
const byName = new Intl.Collator("en", { numeric: true }).compare;
// 1.2.3.dev0 comes before 1.2.3, so a release is compared as if it ended in ".final".
const sortable = (version) => version.replace(/^[\d.]*\d(?=$|\+)/, "$&.final");
const byVersion = (a, b) => byName(sortable(a), sortable(b));

export const stateOf = (one) => (one.trouble && one.state === "alive" ? "unhealthy" : one.state);
export const usedSlots = (one) => Math.min(one.slots, one.running);
export const labelsOf = (one) =>
  Object.entries(one.labels)
    .filter(([key]) => !key.startsWith("job-type."))
    .map((pair) => pair.join("="));

async function read(response) {
  const pages = [await response.json()];
  while (pages.at(-1).next_page_token) {
    pages.push(await get(withQuery(PATH, { page_token: pages.at(-1).next_page_token })));
  }
  return new Map(pages.flatMap((page) => page.executors).map((one) => [one.id, one]));
}

const withoutNulls = (record) => Object.fromEntries(Object.entries(record).filter(([, value]) => value !== null));

function patch(known, changes) {
  const next = new Map(known);
  for (const { executor, load, deleted_executor } of changes) {
    const old = next.get((executor ?? load)?.id);
    // events have null for what only the leader knows
    if (old) next.set(old.id, { ...old, ...withoutNulls(executor ?? load) });
    else if (executor) next.set(executor.id, executor);
    else next.delete(deleted_executor);
  }
  return next;
}

/** A square for each executor. The table has the same data for keyboards and screen readers. */
function Squares({ executors, fill }) {
  const failedMax = Math.max(1, ...executors.map((one) => one.failed_last_hour));
  const shareOf = (one) => {
    if (fill === "errors") return one.failed_last_hour / failedMax;
    return fill ? one.requested[fill] / one.capacity[fill] : one.running / one.slots;
  };
  const square = (one) => {
    const state = stateOf(one);
    const style = { backgroundSize: `100% ${100 * Math.min(1, shareOf(one) || 0)}%` };
    return html`<i data-name=${one.name} class=${state === "alive" ? "" : toneOf(state)} style=${style}
      title="${one.name}: ${state}, ${usedSlots(one)} of ${one.slots} slots">${LETTERS[state]}</i>`;
  };
  const open = ({ target }) => {
    if (target.dataset.name) location.hash = href("executors", target.dataset.name);
  };
  const fills = [
    ["", "Filled by slots"],
    ["cpu", "Filled by requested CPU"],
    ["memory", "Filled by requested memory"],
    ["errors", "Filled by errors"],
  ];
  return html`<div class="card figure">
    <div class="squares ${executors.length > 200 ? "many" : ""} ${fill === "errors" ? "bad" : "run"}"
        role="img" aria-label="The load of ${plural(executors.length, "executor")}" onClick=${open}>
      ${executors.map(square)}
    </div>
    <div class="legend">
      <span><b>!</b> unhealthy</span><span><b>D</b> draining or drained</span><span><b>×</b> gone</span>
      <p><${Select} name="fill" label="Fill" options=${fills} /></p>
    </div>
  </div>`;
}

const SORTS = new Map(
  Object.entries({
    "": (a, b) => ORDER.indexOf(stateOf(a)) - ORDER.indexOf(stateOf(b)),
    name: () => 0,
    load: (a, b) => usedSlots(b) / b.slots - usedSlots(a) / a.slots,
    errors: (a, b) => b.failed_last_hour - a.failed_last_hour,
    version: (a, b) => byVersion(a.version, b.version),
  }),
);

function slotsCell(one) {
  if (one.state === "gone") return null;
  return html`<${Meter} parts=${{ run: usedSlots(one) }} total=${one.slots}>${usedSlots(one)} of ${one.slots}<//>`;
}

const failedCell = (one) =>
  html`<span class=${one.failed_last_hour ? "error" : "muted"}>${number(one.failed_last_hour)}</span>`;

function detailsCell(one) {
  const trouble = one.state === "gone" ? one.failure : one.trouble;
  const text = trouble || labelsOf(one).join(" ");
  return html`<span title=${text}>${text}</span>`;
}

function ExecutorTable({ executors, sort, leaderVersion }) {
  if (!executors.length) {
    return html`<${Empty} title="No executor matches"><a href="#/executors">Clear the filters</a><//>`;
  }
  const versionCell = ({ version }) => {
    const isOld = leaderVersion && byVersion(version, leaderVersion) < 0;
    return isOld ? html`<${State} of="degraded">${version}<//>` : version;
  };
  const columns = [
    ["Executor", "", (one) => html`<${Name} href=${href("executors", one.name)} text=${one.name} />`],
    ["State", "w3", (one) => html`<${State} of=${stateOf(one)} />`],
    ["Slots", "w5 progress", slotsCell],
    ["Failed, 1 h", "w2 number wide", failedCell],
    ["Details", "muted wide", detailsCell],
    ["Version", "w2 number muted wide", versionCell],
  ];
  return paged(
    executors.toSorted(SORTS.get(sort) ?? SORTS.get("")),
    (rows) => html`<${Table} label="Executors" columns=${columns} rows=${rows} id=${(one) => one.name} />`,
  );
}

function List({ all, query, masters }) {
  const version = masters.find((one) => one.is_leader)?.version;
  const found = all.filter((one) => !query.q || [one.name, ...labelsOf(one)].some((text) => text.includes(query.q)));
  const shown = found.filter((one) => !query.state || stateOf(one) === query.state);
  const chips = ["alive", "unhealthy", "draining", "drained", "gone"].map((state) => [
    state,
    capital(state),
    found.filter((one) => stateOf(one) === state).length,
  ]);
  const orders = [...SORTS.keys()].map((key) => [key, key ? `By ${key}` : "Trouble first"]);
  const lacksLeader = masters.length > 0 && !version;
  return html`<div class="toolbar">
      <${Chips} name="state" label="State" options=${[["", "All", found.length], ...chips]} />
      <${Field} name="q" label="Name or label" class="last" />
      <${Select} name="sort" label="Order" options=${orders} />
    </div>
    <${Note}>${lacksLeader && "Without a leader, it is unknown which executors are connected and healthy."}<//>
    ${shown.length > 0 && all.length >= SQUARES_FROM && html`<${Squares} executors=${shown} fill=${query.fill} />`}
    <${ExecutorTable} executors=${shown} sort=${query.sort} leaderVersion=${version} />`;
}

export default function Executors({ query }) {
  const answer = useData(PATH, { topics: ["executors"], everyMs: 5000, read, patch, onlyPatch: true });
  const masters = overview.state.value.data?.raft.masters ?? [];
  return html`<${Heading} title="Executors" command="tiflow executor list" />
    ${loaded(answer, (known) => {
      const sorted = [...known.values()].sort((a, b) => byName(a.name, b.name) || a.incarnation - b.incarnation);
      const all = [...new Map(sorted.map((one) => [one.name, one])).values()]; // the newest one of each name
      return all.length
        ? html`<${List} all=${all} query=${query} masters=${masters} />`
        : html`<${NoExecutors} masters=${masters} />`;
    })}`;
}
