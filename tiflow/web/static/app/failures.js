// The failed calls of a function, grouped by their error.
import { html, useState } from "../vendor/preact.js";
import { send, useData } from "../api.js";
import { Action, confirm } from "../confirm.js";
import { capital, number, plural } from "../format.js";
import { href } from "../route.js";
import { Note, Section, State, Time, loaded } from "../ui.js";

const REFUSALS_MAX = 20;

function retry({ ids, message }, setRefusals) {
  confirm({
    title: `Retry ${plural(ids.length, "job")}?`,
    text: html`These jobs have calls that failed with <code>${message}</code>. All their failed calls run again, with
      the current version of the app. Calls and steps that have succeeded do not.`,
    verb: "Retry jobs",
    async run(_, key) {
      const { errors } = await send("POST", "jobs/bulk", { action: "retry", ids }, key);
      const refusals = Object.entries(errors);
      setRefusals(refusals);
      return `Retrying ${number(ids.length - refusals.length)} of ${plural(ids.length, "job")}`;
    },
  });
}

function Refusals({ refusals }) {
  const line = ([id, { message }]) => html`<p><a href=${href("jobs", id)}>${id}</a>: ${message}</p>`;
  return html`<div class="banner warn" role="alert">
    <div>
      <strong>${plural(refusals.length, "job")} could not be retried</strong>
      ${refusals.slice(0, REFUSALS_MAX).map(line)}
      ${refusals.length > REFUSALS_MAX && html`<p>And ${number(refusals.length - REFUSALS_MAX)} more.</p>`}
    </div>
  </div>`;
}

function Example({ job, message }) {
  return html`<p class="example muted">
    <a href=${href("jobs", job.id)}>${job.id}</a>
    <${Time} ms=${job.ended_at_ms} />
    ${job.arguments && html`<code title=${job.arguments}>${job.arguments}</code>`}
    ${job.error !== message && html`<span title=${job.error}>${job.error}</span>`}
  </p>`;
}

function Failure({ error, setRefusals }) {
  const { count, message, ids, examples } = error;
  const text = `Retry ${plural(ids.length, "job")}`;
  return html`<li>
    <b class="error">${number(count)} ×</b>
    <div>
      <code>${message}</code>
      ${examples.map((job) => html`<${Example} job=${job} message=${message} />`)}
    </div>
    <${Action} needs="submitter" text=${text} onClick=${() => retry(error, setRefusals)} />
  </li>`;
}

function Groups({ errors, warning, setRefusals }) {
  const rows = errors.map((one) => html`<${Failure} key=${one.message} error=${one} setRefusals=${setRefusals} />`);
  const isFine = !errors.length && !warning;
  return html`${errors.length > 0 && html`<ul class="card errors failures">${rows}</ul>`}
    ${isFine && html`<p class="card padded"><${State} of="healthy">No job has failed in this function.<//></p>`}
    <${Note}>${warning && `${capital(warning)}.`}<//>`;
}

/** Failures take longer to read than the numbers of a function, so they are read apart, and less often. */
export function Failures({ path }) {
  const [refusals, setRefusals] = useState([]);
  const answer = useData(path, { topics: ["jobs"], pauseMs: 10000 });
  return html`<${Section} title="Failures" aside="Calls in failed jobs, by error">
    ${refusals.length > 0 && html`<${Refusals} refusals=${refusals} />`}
    ${loaded(answer, (details) => html`<${Groups} ...${details} setRefusals=${setRefusals} />`)}
  <//>`;
}
