// What the function of a job has got, and what it has returned or raised.
import { html } from "../vendor/preact.js";
import { capital, number } from "../format.js";
import { href } from "../route.js";
import { isWorkflow } from "../ui.js";
import { Failure, Part, StepName, Text, useSteps } from "./step.js";

const FAILED_MAX = 3;

function FailedSteps({ job }) {
  const page = useSteps(job, { state: "failed", page_size: FAILED_MAX }).data;
  const count = page?.counts.failed ?? 0;
  const to = (query) => href("jobs", job.id, query);
  const link = (step) =>
    html`<li>Step ${step.number} failed: <a href=${to({ step: step.number })}><${StepName} step=${step} /></a></li>`;
  const all = html`<li><a href=${to({ state: "failed" })}>All ${number(count)} failed steps</a></li>`;
  return count > 0 && html`<ul>${page.steps.map(link)}${count > FAILED_MAX && all}</ul>`;
}

function Outcome({ job }) {
  if (job.error) {
    return html`<${Failure} message=${capital(job.error.message)} traceback=${job.traceback}>
      ${isWorkflow(job) && html`<${FailedSteps} job=${job} />`}
    <//>`;
  }
  return job.result && html`<${Part} title="Result"><${Text} of=${job.result} /><//>`;
}

export const Call = ({ job }) =>
  (job.arguments || job.result || job.error) &&
  html`<div class="card padded parts">
    ${job.arguments && html`<${Part} title="Input"><${Text} of=${job.arguments} /><//>`}
    <${Outcome} job=${job} />
  </div>`;
