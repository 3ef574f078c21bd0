// The failed tasks of a job, grouped by their error.
import { html } from "../vendor/preact.js";
import { pathOf, untilEnd, useData } from "../api.js";
import { capital, number, plural } from "../format.js";
import { href, taskHref } from "../route.js";
import { Empty, Icon, Note, loaded } from "../ui.js";
import { Retrying } from "./sections.js";

const EXECUTORS_MAX = 4;

function describeShare(tasks, total) {
  if (tasks < total) return `${number(tasks)} on`;
  return total > 1 ? "All on" : "On";
}

/** `executors` has the number of failed tasks by name. */
function Where({ executors, count }) {
  const all = Object.entries(executors)
    .filter(([name]) => name)
    .sort((a, b) => b[1] - a[1]);
  const shown = all.slice(0, EXECUTORS_MAX).map(([name, tasks], at) => {
    const link = html`<a href=${href("executors", name)}>${name}</a>`;
    return html`${at > 0 && ", "}${describeShare(tasks, count)} ${link}`;
  });
  return html`<p class="muted">${shown}${all.length > EXECUTORS_MAX && " and on others"}</p>`;
}

function NoErrors({ job }) {
  if (job.retrying) return html`<div class="card padded parts"><${Retrying} job=${job} /></div>`;
  if (job.error) {
    return html`<${Empty} title="No task failed, but the job has an error">${capital(job.error.message)}<//>`;
  }
  return html`<${Empty} title="No task has failed">
    Tasks appear here after their last retry. The timeline shows all attempts.
  <//>`;
}

function ErrorRow({ job, error, isDetailed }) {
  const { count, message, example, executors, index, item } = error;
  return html`<li>
    <b class="error">${number(count)} ×</b>
    <div>
      <code>${message}</code>
      ${item && html`<p class="muted">${count > 1 ? "First for" : "For"} <code>${item}</code></p>`}
      <${Where} executors=${executors} count=${count} />
      ${isDetailed && example !== message && html`<p class="muted">For example: <code>${example}</code></p>`}
    </div>
    <a data-row href=${taskHref(job.id, index)}>Log of task ${index}<${Icon} name="next" /></a>
  </li>`;
}

export function Errors({ job, most = Infinity }) {
  const answer = useData(pathOf("jobs", job.id, "errors"), untilEnd(job, 2000));
  const row = (error) =>
    html`<${ErrorRow} key=${error.message} job=${job} error=${error} isDetailed=${most === Infinity} />`;
  const allHref = href("jobs", job.id, { tab: "errors" });
  return loaded(answer, ({ errors, omitted }) => {
    if (!errors.length && !omitted) return html`<${NoErrors} job=${job} />`;
    return html`<ul class="card errors">${errors.slice(0, most).map(row)}</ul>
      ${errors.length > most && html`<a href=${allHref}>All ${errors.length} errors</a>`}
      <${Note}>${omitted > 0 && `Not shown: ${plural(omitted, "more failed task")}.`}<//>`;
  });
}
