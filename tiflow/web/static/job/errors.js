// The failed tasks of a job, grouped by their error.
import { html } from "../vendor/preact.js";
import { pathOf, useData } from "../api.js";
import { capital, number, plural } from "../format.js";
import { href, taskHref } from "../route.js";
import { Empty, Icon, Note, loaded } from "../ui.js";

const EXECUTORS_MAX = 4;

function Where({ executors, count }) {
  const all = Object.entries(executors).filter(([name]) => name).sort((a, b) => b[1] - a[1]);
  const shown = all.slice(0, EXECUTORS_MAX).map(([name, tasks], at) =>
    html`${at ? ", " : ""}${tasks < count ? `${number(tasks)} on` : count > 1 ? "All on" : "On"} <a href=${href("executors", name)}>${name}</a>`);
  return html`<p class="muted">${shown}${all.length > EXECUTORS_MAX && " and on others"}</p>`;
}

export function Errors({ job, most = Infinity }) {
  return loaded(useData(pathOf("jobs", job.id, "errors"), { topics: [`job:${job.id}`] }), ({ errors, omitted }) => {
    if (!errors.length && !omitted) {
      return job.error
        ? html`<${Empty} title="No task has failed, but the job has an error">${capital(job.error.message)}<//>`
        : html`<${Empty} title="No task has failed">Tasks appear here after their last retry. The timeline shows all attempts.<//>`;
    }
    return html`<ul class="card errors">
        ${errors.slice(0, most).map((one) => html`<li key=${one.message}>
          <b class="error">${number(one.count)} ×</b>
          <div>
            <code>${one.message}</code><${Where} ...${one} />
            ${most === Infinity && one.example !== one.message && html`<p class="muted">For example: <code>${one.example}</code></p>`}
          </div>
          <a data-row href=${taskHref(job.id, one.group, one.index)}>Log of ${one.group}/${one.index}<${Icon} name="next" /></a>
        </li>`)}
      </ul>
      ${errors.length > most && html`<a href=${href("jobs", job.id, { tab: "errors" })}>All ${errors.length} errors</a>`}
      <${Note}>${omitted > 0 && `Not shown: ${plural(omitted, "further failed task")}.`}<//>`;
  });
}
