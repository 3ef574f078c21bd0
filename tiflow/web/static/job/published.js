// The newest values that a job has published, and the checkpoints of its calls.
import { html } from "../vendor/preact.js";
import { pathOf, useData } from "../api.js";
import { number, plural, quoted } from "../format.js";
import { href, taskHref, withQuery } from "../route.js";
import { Command, Section, Table, Time, isWorkflow } from "../ui.js";

const CHECKPOINTS_MAX = 10;
const TEXTS_MAX = 3;

const preview = ({ text }) =>
  text ? html`<code class="clamped" title=${text}>${text}</code>` : html`<span class="muted">hidden</span>`;
const age = ({ at_ms }) => html`<${Time} ms=${at_ms} />`;

const nounOf = (job) => (isWorkflow(job) ? "Step" : "Task");
const originHref = (job, task) => (isWorkflow(job) ? href("jobs", job.id, { step: task }) : taskHref(job.id, task));
const mayBeText = ({ text, count }) => count > 1 && /^['"]/.test(text);

function Passage({ job, task, attempt, text, is_interrupted }) {
  const hasOrigin = isWorkflow(job) ? task > 0 : job.is_map;
  const origin = hasOrigin && html`<a href=${originHref(job, task)}>${nounOf(job)} ${task}</a>`;
  const interrupted = html`<details class="muted">
    <summary>Attempt ${attempt} was interrupted</summary><p>${text}</p>
  </details>`;
  return html`<li>${origin}${is_interrupted ? interrupted : html`<p>${text}</p>`}</li>`;
}

/** The strings of one name, joined. It is read again only when there are new values. */
function RunningText({ job, name, count }) {
  const { data } = useData(withQuery(pathOf("jobs", job.id, "text"), { name }), { version: count });
  if (!data?.passages.length) return null;
  const omitted = html`<li class="muted">${plural(data.first_position, "earlier value")} not shown</li>`;
  return html`<${Section} title="Text of “${name}”"
      aside=${html`<${Command} text="tiflow job values ${job.id} ${quoted(name)} --text" />`}>
    <div class="card running-text" tabindex="0" role="region" aria-label="Published text ${name}">
      <ul>
        ${data.first_position > 0 && omitted}
        ${data.passages.map((passage) => html`<${Passage} job=${job} ...${passage} />`)}
      </ul>
    </div>
  <//>`;
}

export function Published({ job }) {
  if (!job.published.length) return null;
  const columns = [
    ["Name", "w4 origin", ({ name }) => html`<b title=${name}>${name}</b>`],
    ["Newest value", "wrap", preview],
    ["Count", "w1 number wide", ({ count }) => number(count)],
    ["Published", "w3 muted", age],
  ];
  const name = job.published.length === 1 ? quoted(job.published[0].name) : "NAME";
  const command = html`<${Command} text="tiflow job values ${job.id} ${name}" />`;
  const texts = job.published.filter(mayBeText).sort((a, b) => b.count - a.count);
  return html`<${Section} title="Published values" aside=${command}>
    <${Table} label="Published values" columns=${columns} rows=${job.published} id=${(one) => one.name} />
  <//>
  ${texts.slice(0, TEXTS_MAX).map((one) => html`<${RunningText} key=${one.name} job=${job} ...${one} />`)}`;
}

export function Checkpoints({ job }) {
  if (!job.checkpoints.length) return null;
  const columns = [
    ["Saved by", "w4 origin", ({ task }) => html`<a href=${originHref(job, task)}>${nounOf(job)} ${task}</a>`],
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
