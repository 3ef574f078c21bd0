// The newest values that a job has published, and the checkpoints of its calls.
import { html } from "../vendor/preact.js";
import { number, quoted } from "../format.js";
import { href, taskHref } from "../route.js";
import { Command, Section, Table, Time, isWorkflow } from "../ui.js";

const CHECKPOINTS_MAX = 10;

const preview = ({ text }) =>
  text ? html`<code class="clamped" title=${text}>${text}</code>` : html`<span class="muted">hidden</span>`;
const age = ({ at_ms }) => html`<${Time} ms=${at_ms} />`;

export function Published({ job }) {
  if (!job.published.length) return null;
  const columns = [
    ["Name", "w4 origin", ({ name }) => html`<b title=${name}>${name}</b>`],
    ["Newest value", "wrap", preview],
    ["Count", "w1 number wide", ({ count }) => number(count)],
    ["Published", "w2 muted", age],
  ];
  const name = job.published.length === 1 ? quoted(job.published[0].name) : "NAME";
  const command = html`<${Command} text="tiflow job values ${job.id} ${name}" />`;
  return html`<${Section} title="Published values" aside=${command}>
    <${Table} label="Published values" columns=${columns} rows=${job.published} id=${(one) => one.name} />
  <//>`;
}

export function Checkpoints({ job }) {
  if (!job.checkpoints.length) return null;
  const noun = isWorkflow(job) ? "Step" : "Task";
  const hrefOf = (task) => (isWorkflow(job) ? href("jobs", job.id, { step: task }) : taskHref(job.id, task));
  const columns = [
    ["Saved by", "w4 origin", ({ task }) => html`<a href=${hrefOf(task)}>${noun} ${task}</a>`],
    ["Checkpoint", "wrap", preview],
    ["Attempt", "w1 number wide", ({ attempt }) => number(attempt)],
    ["Saved", "w2 muted", age],
  ];
  const command = html`<${Command} text="tiflow job values ${job.id} --checkpoints" />`;
  const rows = job.checkpoints.slice(0, CHECKPOINTS_MAX);
  const title = rows.length < job.checkpoints.length ? `First ${rows.length} checkpoints` : "Checkpoints";
  return html`<${Section} title=${title} aside=${command}>
    <${Table} label="Checkpoints" columns=${columns} rows=${rows} id=${(one) => one.task} />
  <//>`;
}
