// The panel of the dashboard for a job that replicates a database.
import {
  Action,
  Meter,
  Note,
  Section,
  State,
  Table,
  Time,
  Trend,
  absolute,
  amountOf,
  capital,
  confirm,
  duration,
  get,
  html,
  listOf,
  number,
  objectOf,
  pathOf,
  percent,
  plural,
  send,
  statusOf,
  textOf,
  textsOf,
  useData,
  useRef,
  useState,
} from "../plugin.js";

const ROWS_SHOWN = 10;
/** The state of a job whose color each state of a table takes. */
const TONES = new Map([
  ["verified", "succeeded"],
  ["following", "running"],
  ["checking", "running"],
  ["different", "failed"],
  ["stopped", "failed"],
]);

const count = (value) => number(amountOf(value));
const lag = (seconds) => duration(amountOf(seconds) === null ? null : 1000 * seconds);
const objectsOf = (value) => listOf(value).filter(objectOf);
const sourcesOf = (status) =>
  Object.entries(objectOf(status.sources) ?? {}).map(([id, one]) => ({ ...objectOf(one), id }));

function Figures({ status }) {
  const trend = (label, value, format, least) =>
    html`<${Trend} label=${label} value=${amountOf(value)} sample=${status} format=${format} least=${least} />`;
  return html`<dl class="card stats trends">
    ${trend("Lag", status.lag_s, lag, 1)}
    ${trend("Changed rows per second", status.rows_per_s, number, 10)}
    ${status.phase === "copying" && trend("Copied rows per second", status.copy_rows_per_s, number, 10)}
  </dl>`;
}

function Sources({ sources }) {
  const columns = [
    ["Source", "w4", (one) => one.id],
    ["Lag", "w2 number", (one) => lag(one.lag_s)],
    ["Rows/s", "w2 number", (one) => count(one.rows_per_s)],
    ["Tables", "w2 number wide", (one) => count(one.tables)],
    ["Position", "wide", (one) => html`<code title=${textOf(one.position)}>${textOf(one.position)}</code>`],
  ];
  return html`<${Table} label="Sources" columns=${columns} rows=${sources} id=${(one) => one.id} />`;
}

/** A table that shows its first rows, and all on request. */
function ShortTable({ label, columns, rows }) {
  const [showsAll, setShowsAll] = useState(false);
  const text = showsAll ? "Show fewer" : `Show all ${number(rows.length)}`;
  const toggle = html`<p><button class="button" onClick=${() => setShowsAll(!showsAll)}>${text}</button></p>`;
  return html`<${Table} label=${label} columns=${columns} rows=${showsAll ? rows : rows.slice(0, ROWS_SHOWN)} />
    ${rows.length > ROWS_SHOWN && toggle}`;
}

function TableState({ table }) {
  const state = textOf(table.state);
  if (state !== "copying") return html`<${State} of=${TONES.get(state) ?? "waiting"}>${capital(state)}<//>`;
  const done = amountOf(table.rows_copied) ?? 0;
  const total = Math.max(done, amountOf(table.rows_estimated) ?? 0);
  return html`<${Meter} parts=${{ run: done }} total=${total} title="Copied">${percent(done, total)}<//>`;
}

function Tables({ job }) {
  const { data } = useData(pathOf("jobs", job.id, "master/tables"), { everyMs: 3000 });
  const isCalm = (one) => +["verified", "following"].includes(one.state);
  const rows = objectsOf(data?.tables).toSorted((a, b) => isCalm(a) - isCalm(b));
  const columns = [
    ["Table", "wrap", (one) => textOf(one.table)],
    ["Source", "w3 wide", (one) => textOf(one.source)],
    ["Target", "wrap wide", (one) => textOf(one.target)],
    ["Rows copied", "w3 number wide", (one) => count(one.rows_copied)],
    ["State", "w5", (one) => html`<${TableState} table=${one} />`],
  ];
  if (!rows.length) return null;
  return html`<${Section} title="Tables"><${ShortTable} label="Tables" columns=${columns} rows=${rows} /><//>`;
}

function LastError({ error }) {
  const ms = error.time < 1e11 ? 1000 * amountOf(error.time) : 0;
  const place = (name) =>
    textOf(error[name]) && html`<span><span class="muted">${name}</span> <code>${error[name]}</code></span>`;
  return html`<${Section} title="Last error" aside=${html`<${Time} ms=${ms} />`}>
    <div class="card padded status">
      <p class="lines">${textOf(error.message)}</p>
      <p class="pairs">${ms > 0 && html`<span>${absolute(ms)}</span>`}${["source", "table", "key"].map(place)}</p>
    </div>
  <//>`;
}

/** Only the tables that differ or were not checked. */
function CheckedTables({ job }) {
  const { data } = useData(pathOf("jobs", job.id, "master/check"), { everyMs: 3000 });
  const rows = objectsOf(data?.tables).filter((one) => one.different || one.skipped);
  const details = (one) => (textOf(one.skipped) ? `Not checked: ${one.skipped}` : textsOf(one.keys).join("\n"));
  const columns = [
    ["Table", "wrap", (one) => textOf(one.table)],
    ["Different", "w2 number", (one) => (one.skipped ? "–" : count(one.different))],
    ["Repaired", "w2 number wide", (one) => (one.skipped ? "–" : count(one.repaired))],
    ["Rows", "wrap", (one) => html`<p class="lines">${details(one)}</p>`],
  ];
  return html`${textsOf(data?.problems).map((text) => html`<${Note}>${text}<//>`)}
  ${rows.length > 0 && html`<${ShortTable} label="Differences" columns=${columns} rows=${rows} />`}`;
}

function LastCheck({ job, check }) {
  const state = check.state !== "done" ? "running" : check.passed ? "succeeded" : "failed";
  const repaired = check.repaired ? `, ${count(check.repaired)} repaired` : "";
  const counts = `${plural(amountOf(check.rows), "row")}, ${count(check.different)} different${repaired}`;
  const outcome = state === "running" ? "is running" : `has ${check.passed ? "passed" : "failed"}: ${counts}`;
  const text = `Check ${count(check.number)} ${outcome}`;
  return html`<${Section} title="Last check">
    <p><${State} of=${state}>${text}<//></p>
    <${CheckedTables} job=${job} />
  <//>`;
}

function startCheck(job, repair) {
  const effect = repair ? "Target rows that differ are overwritten or deleted." : "No data is changed.";
  confirm({
    title: `${repair ? "Repair" : "Check"} ${job.id}?`,
    text: `This reads and compares all rows in the sources and the target. ${effect}`,
    verb: repair ? "Check and repair" : "Start check",
    isDangerous: repair,
    async run() {
      const started = await send("POST", pathOf("jobs", job.id, "master/check"), { repair });
      return `Started check ${count(started.number)}`;
    },
  });
}

function skip(job, status) {
  confirm({
    title: `Skip a transaction of ${job.id}?`,
    text: "The transaction that blocks the source will never be applied to the target. Apply it by hand first.",
    verb: "Skip transaction",
    isDangerous: true,
    fields: sourcesOf(status).length > 1 ? [{ label: "Source (if several have stopped)", name: "source" }] : [],
    async run({ source }) {
      // the dialog may have been open for hours
      const current = await get(pathOf("jobs", job.id, "master/status"));
      if (textsOf(current.waiting).join() !== textsOf(status.waiting).join()) {
        throw new Error("nothing was done: the job's status has changed; close this dialog and check it again");
      }
      const done = await send("POST", pathOf("jobs", job.id, "master/skip"), { source: source || null });
      return `Skipped in source ${textOf(done.source)}: ${textOf(done.skipped).slice(0, 200)}`;
    },
  });
}

export default function Replication({ job }) {
  const last = useRef();
  const current = statusOf(job);
  // keep the graphs while the job master restarts
  const status = current?.phase ? current : { phase: last.current?.phase };
  last.current = status;
  if (!status.phase || job.ended_at_ms) return null;
  const sources = sourcesOf(status);
  const canCheck = status === current && status.phase !== "copying" && status.check?.state !== "running";
  const action = (text, onClick) => html`<${Action} needs="submitter" text=${text} onClick=${onClick} />`;
  const actions = html`<div class="actions">
    ${textsOf(status.waiting).length > 0 && status.can_skip && action("Skip", () => skip(job, status))}
    ${canCheck && [action("Check", () => startCheck(job, false)), action("Repair", () => startCheck(job, true))]}
  </div>`;
  return html`<${Section} title="Replication" aside=${actions}>
      <${Figures} status=${status} />
      ${textsOf(status.warnings).map((text) => html`<${Note}>${text}<//>`)}
      ${sources.length > 0 && html`<${Sources} sources=${sources} />`}
    <//>
    ${objectOf(status.last_error) && html`<${LastError} error=${status.last_error} />`}
    ${objectOf(status.check) && html`<${LastCheck} job=${job} check=${status.check} />`}
    ${status === current && html`<${Tables} job=${job} />`}`;
}
