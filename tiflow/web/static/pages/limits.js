// How much of each limit is used, and does it hold calls back?
import { html } from "../vendor/preact.js";
import { send, useData } from "../api.js";
import { Action, confirm } from "../confirm.js";
import { paged } from "../controls.js";
import { duration, now, number, plural, quoted } from "../format.js";
import { href, withQuery } from "../route.js";
import { Bar, Empty, Heading, Icon, Name, Project, Section, Stat, State, Table, loaded, useStyle } from "../ui.js";

const HELD_BY = { concurrency: "No free slots", rate: "Rate limited" };

const countOf = (rate) => parseInt(rate) || 0;
const rateText = (rate) => rate.replace(/\/1(?=[a-z]+$)/, "/");
const waited = (ms) => (ms ? duration(now.value - ms, true) : "unknown");

/** The caps apply to each key, so the busiest key is compared with them. */
const fullest = (limit, field) => (limit.key ? Math.max(0, ...limit.keys.map((one) => one[field])) : limit[field]);

/** `valuesOf` turns the fields of the dialog into the request. */
const ask = (limit, verb, text, valuesOf, fields = []) =>
  confirm({
    title: `${verb} ${limit.name}?`,
    text: `${text} Its queue has ${plural(limit.queued, "call")}. Running attempts continue.`,
    verb: `${verb} limit`,
    fields,
    async run(entered) {
      await send("POST", "limits", { name: limit.name, project: limit.project, ...valuesOf(entered) });
      return `Changed ${limit.name}`;
    },
  });

function edit(limit) {
  const each = limit.key && ` for each ${limit.key}`;
  // a value that is not changed keeps following the code
  const valuesOf = ({ slots, rate }) => ({
    concurrency: Number(slots) === limit.concurrency ? null : Number(slots),
    rate: rate === rateText(limit.rate) ? null : rate,
  });
  ask(limit, "Change", "These values override the values in the code. An empty field means unlimited.", valuesOf, [
    { label: `Concurrency${each}`, name: "slots", type: "number", min: 1, defaultValue: limit.concurrency || "" },
    { label: `Rate${each}, such as 10/s or 5/10m`, name: "rate", defaultValue: rateText(limit.rate) },
  ]);
}

function reset(limit) {
  const text =
    `This restores the values in the code: concurrency ${limit.declared_concurrency || "unlimited"}, ` +
    `rate ${rateText(limit.declared_rate) || "unlimited"}.`;
  ask(limit, "Reset", text, () => ({ reset: true }));
}

function togglePause(limit) {
  if (limit.paused) ask(limit, "Resume", "Calls can start again.", () => ({ paused: false }));
  else ask(limit, "Pause", "Calls that use this limit will not start.", () => ({ paused: true }));
}

/** `of` is a limit or one of its keys. */
function Status({ of }) {
  if (of.paused || of.held_by === "pause") return html`<${State} of="paused" />`;
  if (of.held_by) return html`<${State} of="stuck">${HELD_BY[of.held_by]}<//>`;
  if (of.queued) return html`<${State} of="running">Below limit<//>`;
  return html`<${State} of="healthy">No queue<//>`;
}

const UseBar = ({ used, cap }) =>
  html`<${Bar} parts=${{ [used >= cap ? "warn" : "run"]: used }} total=${Math.max(used, cap)} />`;

function Use({ used, cap, text = number(cap) }) {
  if (!cap) return html`<span class="muted">unlimited</span>`;
  return html`<div class="use">
    <span>${number(used)}<span class="muted"> of ${text}</span></span><${UseBar} used=${used} cap=${cap} />
  </div>`;
}

/** `usedOf(row, field)` returns a number, and `limitOf(row)` the limit whose caps apply. */
const capColumns = (usedOf, limitOf) => [
  [
    "Running",
    "w3 wide",
    (row) => {
      const used = usedOf(row, "running");
      const cap = limitOf(row).concurrency;
      return cap ? html`<${Use} used=${used} cap=${cap} />` : number(used);
    },
  ],
  [
    "Starts",
    "w4 wide",
    (row) => {
      const { rate } = limitOf(row);
      return html`<${Use} used=${usedOf(row, "recent_starts")} cap=${countOf(rate)} text=${rateText(rate)} />`;
    },
  ],
];
const STATUS_COLUMN = ["State", "w4 shape", (row) => html`<${Status} of=${row} />`];
const QUEUED_COLUMN = ["Queued", "w2 number", (row) => number(row.queued)];

function Verdict({ limit }) {
  const calls = plural(limit.queued, "call");
  const whose = limit.key && " of its busiest keys";
  let text = `The ${limit.held_by}${whose} holds back the queue of ${calls}.`;
  if (limit.paused) text = `This limit is paused, so calls that use it cannot start. Its queue has ${calls}.`;
  else if (!limit.queued) return null;
  else if (!limit.held_by)
    text = "This limit has spare capacity. Its calls are waiting for executors or another limit.";
  const tone = limit.paused || limit.held_by ? "warn" : "wait";
  return html`<div class="banner ${tone}"><${Icon} name=${tone} /><p>${text}</p></div>`;
}

function CapStat({ label, scope, used, cap, text, declared, children }) {
  const value = cap ? `${number(used)} of ${text}` : "unlimited";
  return html`<${Stat} label=${cap ? label + scope : label} value=${value}>
    ${cap > 0 && html`<${UseBar} used=${used} cap=${cap} />`}
    <div>${children}</div>
    ${declared !== text && Boolean(declared) && html`<div>${declared} in the code</div>`}
  <//>`;
}

function Stats({ limit }) {
  const scope = limit.key && ", busiest key";
  const clears = limit.clears_in_ms === null ? "unknown" : duration(limit.clears_in_ms);
  return html`<dl class="card stats limit">
    <${CapStat} label="Concurrency" scope=${scope} used=${fullest(limit, "running")} cap=${limit.concurrency}
        text=${limit.concurrency} declared=${limit.declared_concurrency}>
      ${number(limit.running)} running${limit.key && " in all"}
    <//>
    <${CapStat} label="Rate" scope=${scope} used=${fullest(limit, "recent_starts")} cap=${countOf(limit.rate)}
        text=${rateText(limit.rate)} declared=${rateText(limit.declared_rate)}>
      ${limit.rate && `${plural(limit.recent_starts, "recent start")}${limit.key && " in all"}`}
    <//>
    <${Stat} label="Queued" value=${number(limit.queued)}>of ${number(limit.waiting)} waiting<//>
    <${Stat} label="Longest wait" value=${limit.queued ? waited(limit.oldest_at_ms) : "–"} />
    <${Stat} label="Queue clears in" value=${limit.queued ? clears : "–"}>
      ${limit.clears_in_ms !== null && "at the earliest"}
    <//>
  </dl>`;
}

function Callers({ callers }) {
  const columns = [
    ["Caller", "wrap", (one) => html`<code>${one.name}</code>`],
    ["Oldest job", "", (one) => html`<${Name} href=${href("jobs", one.job_id)} text=${one.job_id} />`],
    ["Longest wait", "w3 number muted wide", (one) => waited(one.since_ms)],
    QUEUED_COLUMN,
  ];
  return html`<${Section} title="Waiting callers">
    <${Table} label="Waiting callers" columns=${columns} rows=${callers} id=${(one) => one.name} />
  <//>`;
}

function Keys({ limit }) {
  const keyCell = ({ key }) => html`<code>${key || '""'}</code>`;
  const caps = capColumns(
    (row, field) => row[field],
    () => limit,
  );
  const columns = [[limit.key, "wrap", keyCell], STATUS_COLUMN, ...caps, QUEUED_COLUMN];
  const aside = limit.keys_read < limit.queued && `Among the first ${plural(limit.keys_read, "queued call")}`;
  return html`<${Section} title="Busiest keys" aside=${aside}>
    <${Table} label="Busiest keys" columns=${columns} rows=${limit.keys} />
  <//>`;
}

const Limit = ({ limit }) =>
  html`<${Heading} parent="limits" title=${limit.name} state=${limit.paused ? "paused" : "active"}
        command="tiflow limit list ${quoted(limit.name)}">
      <${Action} needs="submitter" text="Change" onClick=${() => edit(limit)} />
      ${limit.is_overridden && html`<${Action} needs="submitter" text="Reset" onClick=${() => reset(limit)} />`}
      <${Action} needs="submitter" text=${limit.paused ? "Resume" : "Pause"} onClick=${() => togglePause(limit)} />
    <//>
    <p class="byline">
      <${Project} name=${limit.project} />
      ${limit.key && html`<span>counted for each <code>${limit.key}</code></span>`}
    </p>
    <${Verdict} limit=${limit} />
    <${Stats} limit=${limit} />
    ${limit.callers.length > 0 && html`<${Callers} callers=${limit.callers} />`}
    ${limit.keys.length > 0 && html`<${Keys} limit=${limit} />`}`;

function nameCell({ name, project, key }) {
  const details = [project !== "default" && project, key && `for each ${key}`].filter(Boolean).join(" · ");
  return html`<${Name} href=${href("limits", "", { name, project })} text=${name} />
    <div class="muted small">${details}</div>`;
}

const COLUMNS = [
  ["Limit", "wrap", nameCell],
  STATUS_COLUMN,
  ...capColumns(fullest, (limit) => limit),
  QUEUED_COLUMN,
  ["Longest wait", "w3 number muted wide", (one) => (one.queued ? waited(one.oldest_at_ms) : "–")],
];

function List({ limits }) {
  const idOf = (one) => `${one.project}:${one.name}`;
  const table = (rows) => html`<${Table} label="Limits" columns=${COLUMNS} rows=${rows} id=${idOf} />`;
  const queuedFirst = (a, b) => Math.sign(b.queued) - Math.sign(a.queued);
  return html`${paged(limits.toSorted(queuedFirst), table)}
    ${limits.some((one) => one.key) && html`<p class="muted">A limit with keys shows its busiest key.</p>`}`;
}

const NoLimits = () =>
  html`<${Empty} title="There are no limits" command="tiflow limit set mail --rate 10/s">
    A limit caps how many calls run at once or start per second.
  <//>`;

export default function Limits({ query }) {
  const isStyled = useStyle("limits");
  // a rate frees its places without a change of the state
  const answer = useData(withQuery("limits", { name: query.name }), { everyMs: 3000 });
  const limits = answer.data?.limits.filter((one) => !query.project || one.project === query.project);
  if (!isStyled) return loaded({}, () => null);
  if (query.name && limits?.length === 1) return loaded(answer, () => html`<${Limit} limit=${limits[0]} />`);
  const none = query.name ? html`<${Empty} title="Not found" />` : html`<${NoLimits} />`;
  return html`<${Heading} parent=${query.name && "limits"} title=${query.name || "Limits"}
      command="tiflow limit list" />
    ${loaded(answer, () => (limits.length ? html`<${List} limits=${limits} />` : none))}`;
}
