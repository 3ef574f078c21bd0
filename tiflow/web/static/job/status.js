// The progress of a call, and what a job master reports as summary, progress and waiting.
// See tiflow/views/job_status.py.
import { html } from "../vendor/preact.js";
import { capital, duration, number, percent } from "../format.js";
import { Bar, Icon } from "../ui.js";

const WAITING_MAX = 20;

// A job type can report anything, so values of another shape are ignored.
export const textOf = (value) => (typeof value === "string" ? value : "");
export const amountOf = (value) => (Number.isFinite(value) && value >= 0 && value <= 1e18 ? value : null);
export const objectOf = (value) => (value && typeof value === "object" && !Array.isArray(value) ? value : null);
export const listOf = (value) => (Array.isArray(value) ? value : []);
export const textsOf = (value) => listOf(value).filter((one) => textOf(one).trim());

/** Return the status of the job master, or null unless it runs: it would be stale. */
export function statusOf(job) {
  const master = job.members?.[0];
  return master?.state === "running" && !job.ended_at_ms ? objectOf(master.status) : null;
}

function Work({ done, total, unit, label, left_s, message }) {
  if (amountOf(done) === null) return null;
  const note = textOf(message) && html`<p>${message}</p>`;
  if (total === null) return html`${note}<p class="muted">${number(done)} done</p>`;
  if (amountOf(total) === null) return null;
  const whole = Math.max(done, total);
  const left = amountOf(left_s) !== null && `about ${duration(1000 * Math.max(1, left_s), left_s < 60)} left`;
  const text = `${textOf(label)} ${number(done)} of ${number(total)} ${textOf(unit)}`.trim();
  return html`${note}<${Bar} parts=${{ run: done }} total=${whole} />
    <p class="spread muted">
      <span>${capital(text)}</span><span>${[percent(done, whole), left].filter(Boolean).join(", ")}</span>
    </p>`;
}

export function JobStatus({ job }) {
  const status = statusOf(job) ?? {};
  const summary = textOf(status.summary);
  const work = Work(objectOf(status.progress) ?? job.progress ?? {});
  const notice = (text) =>
    html`<div class="banner warn" role="status">
      <${Icon} name="warn" />
      <p class="lines"><strong>The job is waiting</strong>${text.trim()}</p>
    </div>`;
  return html`${textsOf(status.waiting).slice(0, WAITING_MAX).map(notice)}
    ${(summary || work) && html`<div class="card padded status">${summary && html`<p>${summary}</p>`}${work}</div>`}`;
}
