// The progress that the running call of a job has reported.
import { html } from "../vendor/preact.js";
import { number, percent } from "../format.js";
import { Bar } from "../ui.js";

function Amount({ done, total }) {
  if (total === null) return html`<p class="muted">${number(done)} done</p>`;
  const whole = Math.max(done, total);
  return html`<${Bar} parts=${{ run: done }} total=${whole} />
    <p class="spread muted"><span>${number(done)} of ${number(total)}</span><span>${percent(done, whole)}</span></p>`;
}

export const JobStatus = ({ job: { progress } }) =>
  progress &&
  html`<div class="card padded status">
    ${progress.message && html`<p>${progress.message}</p>`}<${Amount} ...${progress} />
  </div>`;
