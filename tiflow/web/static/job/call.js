// What the function of a job has got, and what it has returned or raised.
import { html } from "../vendor/preact.js";
import { capital, number } from "../format.js";
import { href } from "../route.js";
import { isWorkflow } from "../ui.js";
import { Failure, Part, StepName, Text, useSteps } from "./step.js";

const FAILED_MAX = 3;

function JobFailure({ job }) {
  const page = useSteps(job, isWorkflow(job) && { state: "failed", page_size: FAILED_MAX }).data;
  const { steps = [], counts = {} } = page ?? {};
  const to = (query) => href("jobs", job.id, query);
  const link = (step) =>
    html`<li>Step ${step.number} failed: <a href=${to({ step: step.number })}><${StepName} step=${step} /></a></li>`;
  const all = html`<li><a href=${to({ state: "failed" })}>All ${number(counts.failed)} failed steps</a></li>`;
  // if the workflow has only passed an exception on, the traceback of the step shows where it came from
  const traceback = steps.find((step) => step.error === job.error.message)?.traceback || job.traceback;
  return html`<${Failure} message=${capital(job.error.message)} traceback=${traceback}>
    ${steps.length > 0 && html`<ul>${steps.map(link)}${counts.failed > FAILED_MAX && all}</ul>`}
  <//>`;
}

function Outcome({ job }) {
  if (job.error) return html`<${JobFailure} job=${job} />`;
  return job.result && html`<${Part} title="Result"><${Text} of=${job.result} /><//>`;
}

export const Call = ({ job }) =>
  (job.arguments || job.result || job.error) &&
  html`<div class="card padded parts">
    ${job.arguments && html`<${Part} title="Input"><${Text} of=${job.arguments} /><//>`}
    <${Outcome} job=${job} />
  </div>`;
