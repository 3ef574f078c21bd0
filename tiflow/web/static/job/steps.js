// A workflow: what has it done, and what does it wait for?
import { html } from "../vendor/preact.js";
import { get, pathOf, send, useData } from "../api.js";
import { confirm } from "../confirm.js";
import { Pager } from "../controls.js";
import { bytes, duration, number } from "../format.js";
import { href, withQuery } from "../route.js";
import { Empty, State, Table, Time, loaded } from "../ui.js";

const RECENT = 10;

const useSteps = (job, query) =>
  useData(query && withQuery(pathOf("jobs", job.id, "steps"), query), { topics: [`job:${job.id}`], everyMs: 3000 });

/** A call links to its output, and a job to its page. */
function What({ job, step: { kind, name, child, group, index, attempt } }) {
  const hasLog = job.groups.some((one) => one.name === group);
  const link = child
    ? href("jobs", child)
    : hasLog && href("jobs", job.id, { tab: "logs", group, task: index, attempt });
  return html`<span class="muted">${kind}</span> ${link ? html`<a href=${link}>${child || name}</a>` : name}`;
}

function Result({ name, due_at_ms, error, preview, size_bytes }) {
  if (due_at_ms) return html`${name === "timeout" ? "Times out" : "Ends"} <${Time} ms=${due_at_ms} />`;
  if (error) return html`<code class="error">${error.slice(0, 300)}</code>`;
  return preview
    ? html`<code>${preview}</code>`
    : size_bytes > 0 && html`<span class="muted">${bytes(size_bytes)}</span>`;
}

// a step that was recorded together with its outcome has no duration
const took = (step) => (step.ended_at_ms > step.began_at_ms ? duration(step.ended_at_ms - step.began_at_ms) : "–");

function StepTable({ job, page }) {
  const state = (step) => html`<${State} of=${step.state} />`;
  const columns = [
    ["No.", "w1 number muted wide", (step) => step.number],
    ["Step", "wrap", (step) => html`<${What} job=${job} step=${step} />`],
    ["State", "w3 shape", state],
    ["Line", "w3 muted wide wrap", (step) => step.line],
    ["Began", "w2 number muted wide", (step) => html`<${Time} ms=${step.began_at_ms} />`],
    ["Took", "w2 number muted wide", took],
    ["Result", "wrap", (step) => html`<${Result} ...${step} />`],
  ];
  const signals = Object.entries(page.signals).map(([name, count]) => `${name} (${number(count)})`);
  const table = page.steps.length
    ? html`<${Table} label="Steps" columns=${columns} rows=${page.steps} id=${(step) => step.number} />`
    : html`<${Empty} title="No step is recorded">A call in the process of the job appears when it has ended.<//>`;
  return [table, signals.length > 0 && html`<p class="muted">Signals not taken yet: ${signals.join(", ")}</p>`];
}

export function Steps({ job, query }) {
  return loaded(
    useSteps(job, { page_token: query.page }),
    (page) => html`<${StepTable} job=${job} page=${page} /><${Pager} next=${page.next_page_token} />`,
  );
}

export function RecentSteps({ job }) {
  const first = useSteps(job, { page_size: RECENT });
  const start = (first.data?.total ?? 0) - RECENT + 1;
  const last = useSteps(job, start > 1 && { start });
  return loaded(start > 1 ? last : first, (page) => html`<${StepTable} job=${job} page=${page} />`);
}

/** As in `tiflow job signal`. */
function valueOf(text) {
  try {
    return JSON.parse(text || "null");
  } catch (error) {
    if (/^[{["]/.test(text)) throw new Error(`the value is not valid JSON: ${error.message}`);
    return text;
  }
}

export function sendSignal(job) {
  const awaited = job.explanations?.find((one) => one.signal)?.signal;
  confirm({
    title: `Send a signal to ${job.id}?`,
    text: "The job gets the value when it waits for a signal with this name, now or later.",
    verb: "Send signal",
    fields: [
      { label: "Name", name: "name", defaultValue: awaited ?? "", required: true, maxlength: 128 },
      { label: "Value: JSON or text (optional)", name: "value" },
    ],
    async run({ name, value }, key) {
      const { uid } = await get(pathOf("jobs", job.id));
      if (uid !== job.uid) throw new Error(`this no longer applies: ${job.id} is another job by now`);
      await send("POST", pathOf("jobs", job.id, "signal"), { name, value: valueOf(value) }, key);
      return `Sent ${name} to ${job.id}`;
    },
  });
}
